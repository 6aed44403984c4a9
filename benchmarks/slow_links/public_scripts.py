"""Compare training scripts on four processes with their runs in one process, for three seeds.

    python -m benchmarks.slow_links.public_scripts FOLDER three [CASE ...]

The scripts are other people's, and not part of this repository. FOLDER has a subfolder for each case, with:

    case.toml   the fields of `Case` in benchmarks/support/recorded_scripts.py
    plain.py    the script for one process; its runs are cached
    three.py    a variant, such as the one with the README's three lines
    score.py    optional: runs after the script, with its variables, and prints further results
    inputs/     optional: files for the working directory

Modules that the scripts need may be in FOLDER/site. Logs are kept in FOLDER/logs. PYTHONPATH chooses the Quorate.

A variant is right if all its ranks agree with one process in these:

- The learning rate at each count of the clock, and the last count. If a script splits its data by itself and has no
  clock, each of its steps counts as four.
- The number and order of validations and saves, and their counts within 4 steps. Printed counters are equal.
- Printed means and held-out results: the mean of each half of the series, and the last held-out result. The margin
  around the seeds' mean is 3 standard deviations, and at least the case's tolerance, by default 5 %. The first half
  gets twice the margin. A result may be better by a further 25 %; more than that indicates a leak or a wrong divisor.
- The files load, are finite, and have the same entries, shapes and integers.

`--workers 1 --seed 3` runs a fourth seed in one process, which shows whether the margins cause false alarms.
"""

from __future__ import annotations

import argparse
import hashlib
import math
import os
import re
import signal
import statistics
import sys
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.support.figures import figure, run, skip
from benchmarks.support.recorded_scripts import Case, Printed, Record, read_record, run_script

SEEDS = (0, 1, 2)
CLASSES = (
    "right with no warning",
    "right but warned",
    "wrong but warned",
    "stopped with a remedy",
    "silently wrong",
    "crash",
)
_COUNT_SLACK = 4  # steps; a step of four workers may move the clock that far
_DEVIATIONS = 3
_BETTER = 0.25  # the clock counts cautiously, so four workers may train further than one
_EARLY = 0.25  # the share of the training after which an error is a crash, whatever its hint
_STOP_FACTOR = 1.5  # by which early stopping may come sooner or later than with any seed


class Event(NamedTuple):
    """A printed number or a save."""

    name: str
    count: int
    value: float = math.nan


def load_plain_runs(case: Case, timeout: float) -> list[Record]:
    """Return the records of `plain.py` for all seeds, from the cache unless the case has changed."""
    sources = [path.read_text() for path in (case.folder / "plain.py", case.folder / "score.py") if path.exists()]
    settings = (sources, case.arguments, case.environment, case.saves, case.best_saves, torch.__version__)
    key = hashlib.sha256(repr(settings).encode()).hexdigest()[:12]
    records = []
    for seed in SEEDS:
        out = case.folder.parent / "logs" / case.folder.name / f"plain-{key}-{seed}"
        record = read_record(out, 0)
        if record.error:
            (record,) = run_script(case, "plain", seed, 1, out, timeout)
        if record.error:
            raise SystemExit(f"error: plain.py has failed, see {out}: {record.error}")
        records.append(record)
    names = {each.name for each in list_events(case, records[0])}
    missing = [each.name for each in case.printed if each.name not in names]
    missing += [each for each in case.saves + case.best_saves if not any(fnmatch(x, each) for x in records[0].files)]
    if missing:
        raise SystemExit(f"error: {case.folder / 'case.toml'} lists what plain.py does not print or save: {missing}")
    return records


def list_events(case: Case, record: Record) -> list[Event]:
    """Return the printed numbers and the regular saves of one rank, in their order."""
    events = []
    for count, kind, text in record.events:
        if kind == "save":
            events += [Event(f"save of {each}", count) for each in case.saves if fnmatch(text, each)]
            continue
        for printed in case.printed:
            if found := re.search(printed.pattern, text):
                events.append(Event(printed.name, count, float(found[1])))
    return events


def find_steps(record: Record, optimizer: dict[str, Any]) -> list[tuple[int, list[float]]]:
    """Return the steps of the optimizer with the same shapes. Quorate also tries a few steps on copies."""
    same = [each["steps"] for each in record.optimizers if each["shapes"] == optimizer["shapes"]]
    return max(same, key=len, default=[])


def compare_rates(case: Case, record: Record, plain: Sequence[Record], scale: int) -> Iterator[str]:
    """Yield the differences in the learning rates; each count of `record` stands for `scale` steps."""
    longest = max(plain, key=lambda each: each.count)
    for optimizer in longest.optimizers:
        expected = [rates for _, rates in optimizer["steps"]]
        steps = find_steps(record, optimizer)
        if not steps:
            yield "an optimizer makes no step"
        wrong = []
        for count, rates in steps:
            window = expected[count * scale : (count + 1) * scale]
            if window and not any(_are_close(rates, each) for each in window):
                wrong.append(f"{rates[0]:.3g} for {window[0][0]:.3g} at count {count}")
        if wrong:
            yield f"learning rate: {len(wrong)} of {len(steps)} steps differ, the last with {wrong[-1]}"
    counts = [each.count for each in plain]
    low = min(counts) - scale + 1
    high = max(counts) + scale - 1
    if case.stops_early:
        low /= _STOP_FACTOR
        high *= _STOP_FACTOR
    if not low <= record.count * scale <= high:
        yield f"last count: {record.count * scale} for {_format_range(counts)}"


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    return all(math.isclose(a, b, rel_tol=1e-6, abs_tol=1e-12) for a, b in zip(first, second, strict=True))


def _format_range(values: Sequence[float]) -> str:
    if min(values) == max(values):
        return f"{values[0]:.4g}"
    return f"{min(values):.4g} to {max(values):.4g}"


def compare_events(case: Case, record: Record, plain: Sequence[Record], scale: int, rank: int) -> Iterator[str]:
    """Yield the differences in what a rank prints and saves. Only rank 0 has to print and save at all."""
    events = list_events(case, record)
    seeds = [list_events(case, each) for each in plain]
    printed = {each.name: each for each in case.printed}
    unordered = {each.name for each in case.printed if each.in_pass and scale > 1}
    are_numbers_equal = not case.stops_early
    for name in dict.fromkeys(each.name for each in seeds[0]):
        own = [each for each in events if each.name == name]
        expected = [[each for each in seed if each.name == name] for seed in seeds]
        if not own and rank > 0:
            continue
        if name not in unordered:
            pairs = zip(own, expected[0], strict=False)
            moved = [(a.count * scale, b.count) for a, b in pairs if abs(a.count * scale - b.count) > _COUNT_SLACK]
            if len(own) != len(expected[0]) and not case.stops_early:
                are_numbers_equal = False
                yield f"{name}: {len(own)} times for {len(expected[0])}"
            elif moved and not (case.stops_early and len(own) == 1):  # a final test comes where the run has stopped
                yield f"{name}: at count {moved[0][0]} for {moved[0][1]}"
        if name in printed:
            values = [each.value for each in own]
            seed_values = [[each.value for each in seed] for seed in expected]
            if case.stops_early:
                length = min(map(len, [values, *seed_values]))
                values, *seed_values = (each[:length] for each in [values, *seed_values])
            yield from compare_values(printed[name], values, seed_values)
    if rank == 0 and are_numbers_equal:
        order, expected_order = ([x.name for x in each if x.name not in unordered] for each in (events, seeds[0]))
        if order != expected_order:
            yield "order of validations and saves: not that of one process"


def compare_values(printed: Printed, values: list[float], seeds: list[list[float]]) -> Iterator[str]:
    """Yield the last part of a series of printed numbers that lies outside the seeds' spread, if one does."""
    if not values:
        yield f"{printed.name}: never printed"
        return
    if printed.kind == "count":
        wrong = [(a, b) for a, b in zip(values, seeds[0], strict=False) if a != b]
        if wrong:
            yield f"{printed.name}: {wrong[-1][0]:g} for {wrong[-1][1]:g}"
        return
    parts = {"second half": lambda series: series[len(series) // 2 :]}
    if printed.kind == "held_out":
        parts = {"last": lambda series: series[-1:]} | parts
    if min(map(len, [values, *seeds])) > 1:
        parts["first half"] = lambda series: series[: len(series) // 2]
    for part, select in parts.items():
        value = statistics.fmean(select(values))
        expected = [statistics.fmean(select(each)) for each in seeds]
        mean = statistics.fmean(expected)
        margin = max(_DEVIATIONS * statistics.stdev(expected), printed.tolerance * abs(mean))
        if part == "first half":
            margin *= 2
        advantage = value - mean if printed.better == "higher" else mean - value
        if not -margin <= advantage <= margin + _BETTER * abs(mean):
            verdict = "too good" if advantage > 0 else "worse"
            yield f"{printed.name}: {value:.4g} for {_format_range(expected)} ({part}, {verdict})"
            return


def compare_files(case: Case, record: Record, plain: Sequence[Record]) -> Iterator[str]:
    """Yield the differences in the saved files."""
    for name, expected in plain[0].files.items():
        if any(name not in each.files for each in plain):
            continue
        found = record.files.get(name, "missing")
        if isinstance(found, str):
            yield f"{name}: {found[:100]}"
            continue
        is_best = any(fnmatch(name, each) for each in case.best_saves)
        for key, value in expected.items():
            varies = any(each.files[name].get(key) != value for each in plain) or (is_best and isinstance(value, int))
            if key not in found:
                yield f"{name}: no entry {key}"
                break
            if found[key] != value and not varies:
                yield f"{name}: {key} is {found[key]} for {value}"
                break


def list_differences(case: Case, records: Sequence[Record], plain: Sequence[Record]) -> list[str]:
    """Return how a finished run differs from one process; each subject once, for the first rank that differs in it."""
    scale = 1
    if case.splits_data and round(plain[0].count / max(1, records[0].count)) == len(records):
        scale = len(records)
    differences: dict[str, str] = {}
    for rank, record in enumerate(records):
        found = [*compare_rates(case, record, plain, scale), *compare_events(case, record, plain, scale, rank)]
        if rank == 0:
            found += compare_files(case, record, plain)
        for text in found:
            subject = text.partition(":")[0]
            differences.setdefault(subject, f"rank {rank}, {text}" if rank else text)
    return list(differences.values())


def judge(case: Case, records: Sequence[Record], plain: Sequence[Record]) -> tuple[str, list[str]]:
    """Return the class of a run, and its differences or errors."""
    failed = sorted((each for each in records if each.error), key=lambda each: each.ended)
    if failed:
        first = failed[0]
        errors = [f"{len(failed)} ranks fail, first rank {records.index(first)} at count {first.count}: {first.error}"]
        if first.has_remedy and first.count <= _EARLY * plain[0].count:
            return "stopped with a remedy", errors
        return "crash", errors
    differences = list_differences(case, records, plain)
    has_warned = any(each.warnings for each in records)
    if differences:
        return "wrong but warned" if has_warned else "silently wrong", differences
    return "right but warned" if has_warned else "right with no warning", []


def _label_with_ranks(texts: Sequence[Sequence[str]]) -> list[str]:
    """Return each distinct text once, with the rank of each of its occurrences."""
    ranks: dict[str, list[int]] = {}
    for rank, own in enumerate(texts):
        for text in own:
            ranks.setdefault(text, []).append(rank)
    return [f"ranks {each}: {text}" for text, each in ranks.items()]


def list_unequal_results(case: Case, records: Sequence[Record]) -> list[str]:
    """Return the held-out results that differ between the ranks, which may then decide differently."""
    events = [list_events(case, each) for each in records]
    names = []
    for printed in case.printed:
        series = {tuple(each.value for each in own if each.name == printed.name) for own in events}
        if printed.kind == "held_out" and len(series - {()}) > 1:
            names.append(printed.name)
    return names


def _measure_cpu_seconds() -> float:
    return sum(os.times()[:4])


def run_case(case: Case, variant: str, options: argparse.Namespace) -> str:
    """Run and print one case, and return its class."""
    plain = load_plain_runs(case, options.timeout)
    out = case.folder.parent / "logs" / case.folder.name / f"{variant}-{options.workers}"
    began = _measure_cpu_seconds()
    records = run_script(case, variant, options.seed, options.workers, out, options.timeout)
    seconds = _measure_cpu_seconds() - began
    verdict, differences = judge(case, records, plain)
    steps = sum(len(find_steps(records[0], each)) for each in plain[0].optimizers)
    plain_steps = sum(len(each["steps"]) for each in plain[0].optimizers)
    print(f"{case.folder.name}/{variant}.py: {verdict}; {steps} of {plain_steps} steps; {seconds:.0f} CPU-seconds")
    for text in differences:
        print(f"    differs: {text}")
    for text in _label_with_ranks([each.warnings for each in records]):
        print(f"    warning: {text}")
    if unequal := list_unequal_results(case, records):
        print(f"    note: the ranks print different values of: {', '.join(unequal)}")
    if records[0].package:
        print(f"    logs: {out}; Quorate: {records[0].package}")
    sys.stdout.flush()
    return verdict


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", nargs="?", type=Path)
    parser.add_argument(
        "variant", nargs="?", default="three", help="several, as in mended,three: the first that exists"
    )
    parser.add_argument("cases", nargs="*", help="default: all")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--seed", type=int, default=SEEDS[0])
    parser.add_argument("--timeout", type=float, default=600, help="seconds for each run")
    parser.add_argument("--quick", action="store_true", help="has no effect on the runs")
    options = parser.parse_args()
    if options.folder is None:
        skip("it needs a folder of scripts")
    folder = options.folder.resolve()
    known = sorted(path.parent.name for path in folder.glob("*/case.toml"))
    if unknown := sorted(set(options.cases) - set(known)):
        parser.error(f"no such cases: {unknown}; {folder} has {known}")
    os.environ |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "MPLBACKEND": "agg", "RAYON_NUM_THREADS": "1"}
    torch.set_num_threads(1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the ranks are ended, too
    sys.path.append(str(folder / "site"))
    verdicts = []
    for name in options.cases or known:
        variants = [each for each in options.variant.split(",") if (folder / name / f"{each}.py").exists()]
        if variants:
            verdicts.append(run_case(Case.read(folder / name), variants[0], options))
        else:
            print(f"{name}: has no variant {options.variant}", flush=True)
    print("; ".join(f"{each}: {verdicts.count(each)}" for each in CLASSES))
    if not options.cases and options.workers > 1:
        for each in CLASSES:
            target = 0 if each in ("silently wrong", "crash") else None
            figure(f"{options.variant}: {each}", verdicts.count(each), target, at_least=False)


if __name__ == "__main__":
    run(main)
