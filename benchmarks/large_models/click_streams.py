"""Click prediction on streamed files, compared with Vowpal Wabbit.

Both train logistic regression on 39 hashed fields in one pass over text files, and save the model. CPU seconds are user
and system time of all processes and threads, from start to end; only Quorate's include the evaluation. The rows are
those of `benchmarks/support/click_rows.py`; 20 million take 11 GB in both formats. Quorate also trains on the first
tenth, for its memory. Needs `make bench-peers`, or `--vw` with a folder of `pip install --target FOLDER vowpalwabbit`.

Reading: Both train a logistic regression on hashed features, in one pass over generated files. The rate counts the CPU
time of the whole process. It is therefore lower on the smaller file, where the start-up weighs more. That row shows
that Quorate's memory does not grow with the file.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import tomli_w

from benchmarks.peers.environment import interpreter
from benchmarks.support.click_rows import FIELDS, Logs, generate
from benchmarks.support.figures import figure, run, skip
from benchmarks.support.paths import ROOT

BATCH, RATE = 4096, 0.1
ACCUMULATOR = 4 / BATCH**2  # the gradient of a batch is a mean


class Measured(NamedTuple):
    """CPU seconds, the peak resident megabytes of the largest process, and the held-out log loss of a training."""

    seconds: float
    megabytes: float
    log_loss: float


def measure(command: Sequence[object], environment: Mapping[str, str]) -> tuple[float, float, dict[str, Any]]:
    """Run a command; return its CPU seconds, its peak megabytes, and the JSON that it prints."""
    with tempfile.TemporaryFile("w+") as printed, tempfile.TemporaryFile("w+") as errors:
        process = subprocess.Popen(
            list(map(str, command)), stdout=printed, stderr=errors, cwd=ROOT, env={**os.environ, **environment}
        )
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        printed.seek(0)
        errors.seek(0)
        if process.returncode:
            raise SystemExit(errors.read()[-2000:])
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6, json.loads(printed.readlines()[-1])


def train_quorate(logs: Logs, parts: int, options: argparse.Namespace) -> Measured:
    """Train on the first files by `quorate run`."""
    files = [path.name for path in logs.parts[:parts]]
    recipe = {
        "workers": options.workers or 1,
        "task": {"name": "streamed_clicks", "file": files, "test_file": logs.test.name, "bits": options.bits},
        "program": {"name": "sparse_server", "epochs": 1, "batch": BATCH, "storage": options.storage},
        "optimizer": {"name": "adagrad", "lr": RATE, "initial_accumulator_value": ACCUMULATOR},
        "record": {"evaluate": 0, "checkpoint": 0},
    }
    if options.workers:
        recipe["program"] |= {"batch": BATCH // options.workers, "servers": options.workers}
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder) / "clicks.toml").write_text(tomli_w.dumps(recipe))
        command = [sys.executable, "-m", "quorate", "run", path, "--data", logs.test.parent, "--json"]
        command += ["--out", Path(folder) / "run", *(["--workers", options.workers] if options.workers else [])]
        seconds, megabytes, result = measure(command, {})
    return Measured(seconds, megabytes, result["loss"])


def train_vowpal_wabbit(logs: Logs, python: str, options: argparse.Namespace) -> Measured:
    """Train with Vowpal Wabbit's default update: adaptive, normalised and invariant."""
    with tempfile.TemporaryDirectory() as folder:
        command = [python, ROOT / "benchmarks" / "peers" / "vowpal_wabbit_peer.py", logs.vw_test, "--quiet"]
        command += ["--data", logs.vw_train, "-b", options.bits, "--loss_function", "logistic", "-l", options.vw_rate]
        command += ["-f", Path(folder) / "model"]
        seconds, megabytes, result = measure(command, {"PYTHONPATH": str(options.vw or "")})
    return Measured(seconds - result["test_seconds"], megabytes, result["log_loss"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="200,000 rows and 2**22 features")
    parser.add_argument("--folder", type=Path, help="keeps the generated rows; default: a temporary one")
    parser.add_argument("--generate-only", action="store_true")
    parser.add_argument("--rows", type=int, default=20_000_000)
    parser.add_argument("--bits", type=int, default=28)
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--workers", type=int, default=0, help="real processes; default: one simulated worker")
    parser.add_argument("--storage", choices=["dense", "sparse"], default="dense")
    parser.add_argument("--vw", type=Path, help="a folder that holds the package vowpalwabbit")
    parser.add_argument("--vw-rate", type=float, default=0.5, help="default: Vowpal Wabbit's")
    options = parser.parse_args()
    if options.quick:
        options.rows, options.bits = 200_000, 22
    python = sys.executable if options.vw or options.generate_only else interpreter("vowpalwabbit")
    if python is None:
        skip("vowpalwabbit is missing: make bench-peers")
    with tempfile.TemporaryDirectory() as temporary:
        logs = generate((options.folder or Path(temporary)).resolve(), options.rows)
        if options.generate_only:
            return
        tenth = train_quorate(logs, 1, options)
        pairs = [
            (train_vowpal_wabbit(logs, python, options), train_quorate(logs, len(logs.parts), options))
            for _ in range(options.repeats)
        ]
    theirs, ours = (Measured(*map(median, zip(*each, strict=True))) for each in zip(*pairs, strict=True))
    table = f"One pass over {options.rows:,} click rows of {FIELDS} fields, 2^{options.bits} features"
    for name, rows, each in (
        ("Vowpal Wabbit", options.rows, theirs),
        ("Quorate", options.rows, ours),
        ("Quorate, a tenth of the rows", options.rows // 10, tenth),
    ):
        for column, value, unit in (
            ("rows per CPU second", round(rows / each.seconds), ""),
            ("peak memory", round(each.megabytes), "MB"),
            ("log loss", each.log_loss, ""),
        ):
            text = f"{value:.4f}" if column == "log loss" else ""
            figure(f"{name}: {column}", value, unit=unit, table=table, row=name, column=column, text=text)
    figure("log loss of the true model", logs.best_loss)
    speed, loss, memory = (None, None, None) if options.quick else (0.5, 1.001, 1.2)
    figure("rows per CPU second over Vowpal Wabbit's", theirs.seconds / ours.seconds, speed)
    figure("log loss over Vowpal Wabbit's", ours.log_loss / theirs.log_loss, loss, at_least=False)
    figure("peak memory over that with a tenth of the rows", ours.megabytes / tenth.megabytes, memory, at_least=False)


if __name__ == "__main__":
    run(main)
