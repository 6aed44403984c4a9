"""Trials: the simulated runs of an experiment, each cached in its own folder.

The folders are below `runs/trials`, named by their cache key; see `quorate.analyses.cache_key`. So an interrupted
command resumes, and a larger experiment reuses the runs of a smaller one. A finished run is never replaced: another run
with the same key gets a folder with a numeric suffix. `runs/trials/.cache` holds a lock for each key, and for each run
the record of the files that it has read.
"""

from __future__ import annotations

import json
import shutil
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from quorate.analyses.cache_key import CacheKey, compute_keys, map_in_processes
from quorate.analyses.used_files import is_unchanged, record_files
from quorate.core import processors
from quorate.core.errors import QuorateError, QuorateWarning, RunError
from quorate.core.files import WriteError
from quorate.core.jsonl import read_lines
from quorate.core.locks import lock_file
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import Recipe, parse
from quorate.runs.trackers.selection import send_run, use_trackers

TRIALS = Path("runs") / "trials"
_CACHE = TRIALS / ".cache"
_DIGITS = 16
_WHY = "the run is one of an experiment"


@dataclass(frozen=True)
class Outcome:
    """The result of a trial, or the reason why it failed.

    Args:
        folder: the run folder.
        result: the run's result, as `quorate run --json` prints it; {} if it failed.
        failed: the error message, or "" if the run succeeded.
        reused: Whether the result was stored by an earlier or a concurrent command, and not computed by this one.
        unidentified: The reason why the result will never be reused, or "".
        test_targets: A digest of the targets on which the run was evaluated, or "" if it is not known.
    """

    folder: Path
    result: Mapping[str, Any]
    failed: str = ""
    reused: bool = field(default=False, compare=False)
    unidentified: str = ""
    test_targets: str = ""

    @property
    def measures(self) -> dict[str, float]:
        """The final metrics on the test data by name, including `loss`."""
        found = {**self.result.get("metrics", {}), **{name: self.result.get(name) for name in ("accuracy", "loss")}}
        return {name: float(value) for name, value in found.items() if isinstance(value, int | float)}

    @cached_property
    def curve(self) -> list[dict[str, Any]]:
        """The lines of `metrics.jsonl`."""
        return read_lines(self.folder / "metrics.jsonl")


class _Trial(NamedTuple):
    """A trial, as it is sent to another process.

    Args:
        stem: The name of its folder, without the number.
        text: The recipe as TOML.
    """

    stem: str
    key: CacheKey
    text: str
    name: str
    folder: Path
    data: Path | None
    fresh: bool


def run_trials(
    recipes: Sequence[Recipe],
    data: Path | None = None,
    processes: int | None = None,
    progress: Callable[[int], None] = lambda done: None,
    fresh: bool = False,
) -> list[Outcome]:
    """Simulate the recipes in parallel, reusing cached results, and return the outcome of each.

    Args:
        processes: number of runs that train in parallel; None: one for each core.
        progress: callback that receives the number of finished trials.
        fresh: Whether to simulate all recipes, also those whose results are stored.

    Raises:
        QuorateError: if the data of a task can't be read.
    """
    for recipe in recipes:
        recipe.require_training("a sweep, or a comparison over seeds,")
    trials = [
        _Trial(f"{each.name}-{key.digest[:_DIGITS]}", key, each.to_toml(), each.name, each.folder, data, fresh)
        for each, key in zip(recipes, compute_keys(recipes, data), strict=True)
    ]
    outcomes, waiting = dict[str, Outcome](), list[_Trial]()
    for stem, trial in {each.stem: each for each in trials}.items():
        folder = _find_folder(trial)
        if _is_done(folder):
            outcomes[stem] = _read_outcome(folder, trial, reused=True)
            send_run(folder)
        else:
            waiting.append(trial)
    if waiting:
        _warn_of_old_trials({each.name for each in waiting})
    progress(len(outcomes))
    keys = [each.key for each in waiting]
    for number, outcome in map_in_processes(_run_trial, waiting, keys, processes or processors.available()):
        outcomes[waiting[number].stem] = outcome
        if (outcome.folder / "run.json").is_file():
            send_run(outcome.folder, "failed" if outcome.failed else "finished")
        progress(len(outcomes))
    return [outcomes[each.stem] for each in trials]


def _find_folder(trial: _Trial) -> Path:
    """Return the trial's newest run folder whose input files are unchanged, or else an unused folder path."""
    folders = [TRIALS / trial.stem]
    while (folders[-1] / "run.json").is_file():
        folders.append(TRIALS / f"{trial.stem}-{len(folders) + 1}")
    stored = [] if trial.fresh else reversed(folders[:-1])
    return next((each for each in stored if is_unchanged(_read_record(each))), folders[-1])


def _record_path(folder: Path) -> Path:
    """Return the path of the record of the files that the run in `folder` has read."""
    return _CACHE / f"{folder.name}.jsonl"


def _read_record(folder: Path) -> dict[str, str] | None:
    """Return the files that a run has read so far; None if their record is missing or damaged."""
    try:
        return dict(map(json.loads, _record_path(folder).read_text().splitlines()))
    except (OSError, TypeError, ValueError):
        return None


def _warn_of_old_trials(names: set[str]) -> None:
    """Warn that trials of these recipes made by Quorate 0.3, which have no cache keys, are not reused."""
    versions = []
    for folder in TRIALS.glob("*"):
        if folder.name.rpartition("-")[0] in names and not _record_path(folder).exists():
            with suppress(QuorateError):
                versions.append(str(run_folder.read(folder)["quorate"]))
    if old := [each for each in versions if each.startswith("0.3.")]:
        text = (
            f"`{TRIALS}` has {len(old)} {'run' if len(old) == 1 else 'runs'} of Quorate {min(old)}. They are not"
            " reused: that version did not record all code and data of a run, and results have changed since. They are"
            " left as they are, and `quorate report` and `quorate resume` still open them"
        )
        issue_warning(SpeedLimit(text), stacklevel=3)


def _is_done(folder: Path) -> bool:
    """Return whether the folder holds a run that has ended."""
    return (folder / "run.json").is_file() and run_folder.is_over(folder)


def _run_trial(trial: _Trial) -> Outcome:
    """Run a trial; if another process is running it, wait for that and reuse its result."""
    try:
        _CACHE.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise WriteError(_CACHE, error) from error
    with lock_file(_CACHE / f"{trial.stem}.lock"), warnings.catch_warnings():
        warnings.simplefilter("ignore", QuorateWarning)  # the first process has shown them
        folder = _find_folder(trial)
        if _is_done(folder):
            return _read_outcome(folder, trial, reused=True)
        try:
            with use_trackers([]):  # the first process sends each run when it has ended
                _simulate(trial, folder)
        except QuorateError as error:
            return Outcome(folder, {}, error.problem, unidentified=trial.key.unidentified)
        shutil.rmtree(folder / "checkpoints", ignore_errors=True)
        return _read_outcome(folder, trial, reused=False)


def _simulate(trial: _Trial, folder: Path) -> None:
    """Simulate a trial, or continue from its last checkpoint, and record each file as soon as it is read."""
    has_begun = (folder / "run.json").is_file()
    with (
        _record_path(folder).open("a" if has_begun else "w", buffering=1) as record,
        record_files(trial.key.task, lambda *entry: print(json.dumps(entry), file=record), ignore=TRIALS),
    ):
        recipe = parse(trial.text, trial.name, trial.folder)
        if has_begun:
            run.resume(folder, trial.data)
        else:
            shutil.rmtree(folder, ignore_errors=True)  # of a process that was killed as it began
            run.simulate(recipe, recipe.workers, folder, trial.data, more={run_folder.WITHOUT_REPORT: _WHY})


def _read_outcome(folder: Path, trial: _Trial, *, reused: bool) -> Outcome:
    """Read a finished trial's `Outcome` from its run folder; raise `RunError` if there is no result."""
    facts = run_folder.read(folder)
    if facts["result"] is None:
        raise RunError(f"`{folder}` holds no result", f"rm -r {folder}")
    tested = facts.get(run_folder.TEST_TARGETS, "")
    return Outcome(folder, facts["result"], reused=reused, unidentified=trial.key.unidentified, test_targets=tested)
