"""Finds damaged samples before a run, and leaves them out of training.

Finding all of them takes a full pass over the data, so only `skip = true` in [task] does it. The run stores their
indices in its recipe, where all its processes and a resumed run find them. Without `skip`, samples are spot-checked for
a few seconds, and a run with damaged data is refused.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from quorate.core.errors import DataError, RecipeError
from quorate.core.warning_kinds import DataLimit, SpeedLimit, issue_warning
from quorate.tasks import Task
from quorate.tasks.data import SKIP, CompactData, Data, must_be_readable
from quorate.tasks.data.finite import first_not_finite
from quorate.tasks.data.rows import collate_samples
from quorate.tasks.data.samples import Reader, Samples, subset
from quorate.tasks.data.token_rows import TokenRows
from quorate.tasks.data_gate import DataRefused, get_gate

Skip = bool | dict[str, list[int]]
"""Whether to leave out damaged samples; or the indices of the samples to leave out, under "train" and "test"."""
_SECONDS = 5.0  # for which a run without `skip` tries its samples
_MOST_TRIED = 100_000  # samples
_BATCH = 64
_NAMED = 5  # samples in a message


class DamagedSamples(DataError):
    """Some samples can't be used."""


@dataclass(frozen=True)
class Damage:
    """The damaged samples of a data set, with the reasons.

    Args:
        reasons: the problem with each damaged sample, by index.
        tried: number of samples that were read.
        samples: total number of samples.
    """

    reasons: Mapping[int, str]
    tried: int
    samples: int

    def __str__(self) -> str:
        """List the indices of the first few damaged samples, with the reason for the first one."""
        first = sorted(self.reasons)[:_NAMED]
        named = [f"{first[0]} ({self.reasons[first[0]]})", *map(str, first[1:])]
        more = f" and {len(self.reasons) - _NAMED:,} more" if len(self.reasons) > _NAMED else ""
        return f"{', '.join(named)}{more}"


def apply_skip_setting(task: Task, skip: Skip) -> Task:
    """Return the task without its damaged samples; with `skip` False, at most spot-check that they can be read.

    Args:
        skip: True to find and drop damaged samples, False to keep all, or the indices to drop; see `Skip`.

    Raises:
        RecipeError: if the data can't be divided into samples.
        DataError: if samples must be readable, but are not, or none is left.
    """
    if skip is False:
        if must_be_readable():
            _require_readable(task)
        return task
    if not all(type(each) in (Data, Samples, CompactData, TokenRows) for each in (task.train, task.test)):
        raise RecipeError(
            f"`{SKIP}` needs data with one sample per row, which this task does not have", f"leave out `{SKIP}`"
        )
    without, skipped = {}, dict[str, list[int]]()
    for name in ("train", "test"):
        data: Data = getattr(task, name)
        if skip is True:
            damage = find(data)
        else:
            damage = Damage(dict.fromkeys(skip.get(name, ()), "named in the recipe"), 0, len(data))
        without[name], skipped[name] = _drop_damaged(data, damage, name), sorted(damage.reasons)
    if (records := task.records) is not None:
        train, test = (
            each.select_samples(np.delete(np.arange(len(each)), skipped[name])) if len(each) and skipped[name] else each
            for name, each in (("train", records.train), ("test", records.test))
        )
        task = replace(task, records=replace(records, train=train, test=test))
    return replace(task, train=without["train"], test=without["test"], settled={**task.settled, SKIP: skipped})


def skipped_samples(task: Any) -> dict[str, Damage]:
    """Return the `Damage` that was left out of a task's data, under "train" and "test"."""
    found = {name: getattr(getattr(task, name, None), "damage", None) for name in ("train", "test")}
    return {name: damage for name, damage in found.items() if damage is not None}


def skipped_facts(task: Any) -> dict[str, Any]:
    """Return the `run.json` entry on a task's skipped samples; {} if none were skipped."""
    found = {
        name: {"count": len(damage.reasons), "of": damage.samples, "first": str(damage)}
        for name, damage in skipped_samples(task).items()
    }
    return {"skipped": found} if found else {}


def format_skipped(skipped: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Format the `skipped` entry of `run.json` as one line each for the training and the test samples."""
    names = {"train": "training", "test": "test"}
    return [
        f"{each['count']:,} of {each['of']:,} {names.get(name, name)} samples: {each['first']}"
        for name, each in skipped.items()
    ]


def _require_readable(task: Task) -> None:
    """Spot-check the samples: raise if a training sample can't be read, and warn if a test sample can't.

    Raises:
        DamagedSamples: if training samples can't be read; the message lists their indices.
    """
    for name in ("train", "test"):
        data: Data = getattr(task, name)
        damage = find(data, _SECONDS) if isinstance(data, Samples) else None
        if damage is None or not damage.reasons:
            continue
        part = f"{damage.tried:,} that were tried of " if damage.tried < damage.samples else ""
        samples = (
            f"{len(damage.reasons):,} of {part}{damage.samples:,} {'training' if name == 'train' else name} samples"
        )
        problem, hint = f"{samples} can't be read: {damage}", f"{SKIP} = true in [task] leaves them out"
        if name == "train":
            raise DamagedSamples(problem, hint)
        issue_warning(DataLimit(f"{problem}; {hint}"), stacklevel=2)


def find(data: Data, seconds: float = inf) -> Damage:
    """Read the samples once, and return which of them are damaged.

    A sample is damaged if it can't be read or is None. In a full scan, it is also damaged if it contains NaN or
    infinity, or if samples are stacked and its shape differs from that of most others.

    Args:
        seconds: time limit. With a limit, samples are tried in random order, because an incomplete copy of a data set
            is damaged at its end.
    """
    count = len(data)
    if not isinstance(data, Samples):
        rows = {i: first_not_finite((data.x[i : i + 1], data.y[i : i + 1])) for i in _non_finite_rows(data)}
        return Damage({i: found[1] for i, found in rows.items() if found is not None}, count, count)
    thorough, began, told = seconds == inf, time.monotonic(), False
    order = torch.arange(count)
    if not thorough:
        order = torch.randperm(count, generator=torch.Generator().manual_seed(0))[:_MOST_TRIED]
    trial = _Trial(
        Reader(data.dataset, _identity, data.takes_lists),
        data.collate is default_collate and not data.takes_lists,
        thorough,
    )
    reasons, shapes, tried = dict[int, str](), dict[int, Any](), 0
    for part, found in _check_in_parts(trial, order.split(_BATCH if thorough else 1), data.workers if thorough else 0):
        for index, (reason, shape) in zip(part.tolist(), found, strict=True):
            if reason is None:
                shapes[index] = shape
            else:
                reasons[index] = reason
        tried += len(part)
        passed = time.monotonic() - began
        if passed > seconds:
            break
        if passed > _SECONDS and not told and tried < count:
            told, minutes = True, passed / tried * count / 60
            text = f"all {count:,} samples are read once, to leave out damaged ones: about {minutes:.2g} minutes"
            issue_warning(SpeedLimit(text), stacklevel=2)
    return Damage(reasons | _find_odd_shapes(shapes), tried, count)


@dataclass
class _Trial:
    """A callable that reads samples, and returns (problem or None, shapes) for each.

    Args:
        stacks: whether samples are stacked into batches, so that they must be numeric and of equal shape.
        thorough: whether this is a full scan; see `find`.
    """

    read: Reader
    stacks: bool
    thorough: bool

    def __call__(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> list[tuple[str | None, Any]]:
        """Try to read each sample separately, and return its problem (or None) and its shapes."""
        return [self._check_sample(index) for index in indices.split(1)]

    def _check_sample(self, index: Tensor) -> tuple[str | None, Any]:
        """Read one sample, and return (None, shapes) if it is fine, or (problem, None)."""
        try:
            read = self.read(index, 0, ("trial",))
            sample = read if self.read.takes_lists else read[0]
            if sample is None and (self.stacks or self.thorough):
                return "it is None", None
            batch = collate_samples(default_collate, [sample]) if self.stacks and self.thorough else None
            found = first_not_finite(read if self.read.takes_lists and self.thorough else batch)
        except DataRefused:
            raise
        except Exception as error:
            return f"{type(error).__name__}: {' '.join(str(error).split())[:100]}", None
        return (None, _shapes(batch)) if found is None else (found[1], None)


def _check_in_parts(trial: _Trial, parts: Sequence[Tensor], workers: int) -> Iterator[tuple[Tensor, Any]]:
    """Yield each group of indices with the trial's results for it, using background processes if `workers` > 0."""
    if not workers or get_gate() is not None:  # a site's gate does not hold in other processes
        yield from ((part, trial(part, 0, ())) for part in parts)
        return
    from quorate.tasks.data.background_loading import BackgroundLoader

    try:
        loader = BackgroundLoader(trial, workers)
    except Exception:  # pickle has no common one; the run warns of it
        yield from _check_in_parts(trial, parts, 0)
        return
    for place, part in enumerate(parts):
        for later in parts[place : place + 2 * workers]:
            loader.expect(later, 0, ())
        yield part, loader.take(part, 0, ())[1]


def _identity(samples: Any) -> Any:
    return samples


def _find_odd_shapes(shapes: Mapping[int, Any]) -> dict[int, str]:
    """Return a reason for each sample whose shape differs from the majority's; {} if there is no majority."""
    ((usual, times),) = Counter(shapes.values()).most_common(1) or [(None, 0)]
    if times == len(shapes) or 2 * times <= len(shapes):
        return {}
    return {index: f"its shape is {each}, not {usual}" for index, each in shapes.items() if each != usual}


def _shapes(value: Any) -> Any:
    """Return the shapes of a sample's tensors."""
    if isinstance(value, Tensor):
        return tuple(value.shape[1:])
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, tuple | list) else ()
    return tuple(map(_shapes, parts))


def _non_finite_rows(data: Data) -> list[int]:
    """Return the positions of rows in memory that hold NaN or infinity."""
    bad = torch.zeros(len(data), dtype=torch.bool)
    for values in data._list_tensors():
        if values.is_floating_point() and len(values):
            bad |= ~values.reshape(len(values), -1).isfinite().all(1)
    return [int(each) for each in bad.nonzero()]


def _drop_damaged(data: Data, damage: Damage, name: str) -> Data:
    """Return data without the damaged samples.

    Raises:
        DataError: if no training sample is left.
    """
    if not damage.reasons:
        return data
    keeps = torch.ones(len(data), dtype=torch.bool)
    for index in damage.reasons:
        if not 0 <= index < len(data):
            raise DataError(f"`{SKIP}` names sample {index}, but there are {len(data)}", f"{SKIP} = true in [task]")
        keeps[index] = False
    if not keeps.any():
        raise DamagedSamples(f"all {len(data):,} samples of `{name}` are damaged: {damage}")
    found = subset(data, keeps.nonzero().view(-1))
    object.__setattr__(found, "damage", damage)
    return found
