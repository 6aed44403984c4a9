"""Damaged samples: how to find them before a run, and to train without them.

To find all takes as long as to read the data once, so that only `skip = true` in [task] does it. The run stores their
numbers in its recipe, where all its processes, and a resumption, find them. Otherwise, samples are tried for some
seconds, and a run whose data are damaged is refused.
"""

from __future__ import annotations

import time
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate

from quorate.core.errors import DataError, QuorateWarning, RecipeError
from quorate.tasks import Task
from quorate.tasks.data import SKIP, CompactData, Data, must_be_readable
from quorate.tasks.data.finite import first_not_finite
from quorate.tasks.data.rows import collate_samples
from quorate.tasks.data.samples import Reader, Samples, subset
from quorate.tasks.data_gate import DataRefused, get_gate

Skip = bool | dict[str, list[int]]
"""Whether to leave out damaged samples; or their numbers, of "train" and of "test"."""
_SECONDS = 5.0  # for which a run without `skip` tries its samples
_MOST_TRIED = 100_000  # samples
_BATCH = 64
_NAMED = 5  # samples in a message


class DamagedSamples(DataError):
    """Some samples can't be used."""


@dataclass(frozen=True)
class Damage:
    """What is wrong with some samples.

    Args:
        reasons: by the sample's position.
        tried: number of samples that were read.
        samples: number of all.
    """

    reasons: Mapping[int, str]
    tried: int
    samples: int

    def __str__(self) -> str:
        first = sorted(self.reasons)[:_NAMED]
        named = [f"{first[0]} ({self.reasons[first[0]]})", *map(str, first[1:])]
        more = f" and {len(self.reasons) - _NAMED:,} more" if len(self.reasons) > _NAMED else ""
        return f"{', '.join(named)}{more}"


def settled(task: Task, skip: Skip) -> Task:
    """Return a task without its damaged samples.

    Args:
        skip: see `Skip`.

    Raises:
        RecipeError: if the data can't be divided into samples.
        DataError: if samples must be readable, but are not, or none is left.
    """
    if skip is False:
        if must_be_readable():
            _require_readable(task)
        return task
    if not all(type(each) in (Data, Samples, CompactData) for each in (task.train, task.test)):
        raise RecipeError(f"`{SKIP}` is for data with a sample in each row, unlike this task's", f"leave out `{SKIP}`")
    without, skipped = {}, dict[str, list[int]]()
    for name in ("train", "test"):
        data: Data = getattr(task, name)
        if skip is True:
            damage = find(data)
        else:
            damage = Damage(dict.fromkeys(skip.get(name, ()), "named in the recipe"), 0, len(data))
        without[name], skipped[name] = _without(data, damage, name), sorted(damage.reasons)
    if (records := task.records) is not None:
        train, test = (
            each.select_samples(np.delete(np.arange(len(each)), skipped[name])) if len(each) and skipped[name] else each
            for name, each in (("train", records.train), ("test", records.test))
        )
        task = replace(task, records=replace(records, train=train, test=test))
    return replace(task, train=without["train"], test=without["test"], settled={**task.settled, SKIP: skipped})


def damage_of(task: Any) -> dict[str, Damage]:
    """Return what was left out of a task's data, by "train" and "test"."""
    found = {name: getattr(getattr(task, name, None), "damage", None) for name in ("train", "test")}
    return {name: damage for name, damage in found.items() if damage is not None}


def facts_of(task: Any) -> dict[str, Any]:
    """Return the entry of `run.json` on what was left out; {} if nothing was."""
    found = {
        name: {"count": len(damage.reasons), "of": damage.samples, "first": str(damage)}
        for name, damage in damage_of(task).items()
    }
    return {"skipped": found} if found else {}


def lines_of(skipped: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a line each on the training and the test samples that were left out, as `run.json` holds them."""
    names = {"train": "training", "test": "test"}
    return [
        f"{each['count']:,} of {each['of']:,} {names.get(name, name)} samples: {each['first']}"
        for name, each in skipped.items()
    ]


def _require_readable(task: Task) -> None:
    """Refuse training data of which a sample can't be read, and warn of such test data.

    Raises:
        DamagedSamples: with their numbers.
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
        warnings.warn(QuorateWarning(f"{problem}; {hint}"), stacklevel=2)


def find(data: Data, seconds: float = inf) -> Damage:
    """Read samples once, and return which are damaged.

    These can't be read, or are None. If all are read, also those that hold NaN or infinity, or whose shape differs from
    that of most others, although they are stacked.

    Args:
        seconds: after which no more samples are read; then they are tried in random order, as those of an incomplete
            copy are damaged at its end.
    """
    count = len(data)
    if not isinstance(data, Samples):
        rows = {i: first_not_finite((data.x[i : i + 1], data.y[i : i + 1])) for i in _not_finite(data)}
        return Damage({i: found[1] for i, found in rows.items() if found is not None}, count, count)
    thorough, began, told = seconds == inf, time.monotonic(), False
    order = torch.arange(count)
    if not thorough:
        order = torch.randperm(count, generator=torch.Generator().manual_seed(0))[:_MOST_TRIED]
    trial = _Trial(
        Reader(data.dataset, _unchanged, data.takes_lists),
        data.collate is default_collate and not data.takes_lists,
        thorough,
    )
    reasons, shapes, tried = dict[int, str](), dict[int, Any](), 0
    for part, found in _tried(trial, order.split(_BATCH if thorough else 1), data.workers if thorough else 0):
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
            warnings.warn(QuorateWarning(text), stacklevel=2)
    return Damage(reasons | _odd(shapes), tried, count)


@dataclass
class _Trial:
    """Reads samples, and returns for each what is wrong with it, and its shapes.

    Args:
        stacks: samples are stacked, so that they must be numbers, with equal shapes.
        thorough: see `find`.
    """

    read: Reader
    stacks: bool
    thorough: bool

    def __call__(self, indices: Tensor, seed: int, stream: tuple[str | int, ...]) -> list[tuple[str | None, Any]]:
        return [self._tried(index) for index in indices.split(1)]

    def _tried(self, index: Tensor) -> tuple[str | None, Any]:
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


def _tried(trial: _Trial, parts: Sequence[Tensor], workers: int) -> Iterator[tuple[Tensor, Any]]:
    """Yield positions with what a trial returns for them; by background processes, if samples have any."""
    if not workers or get_gate() is not None:  # a site's gate does not hold in other processes
        yield from ((part, trial(part, 0, ())) for part in parts)
        return
    from quorate.tasks.data.background_loading import BackgroundLoader

    try:
        loader = BackgroundLoader(trial, workers)
    except Exception:  # pickle has no common one; the run warns of it
        yield from _tried(trial, parts, 0)
        return
    for place, part in enumerate(parts):
        for later in parts[place : place + 2 * workers]:
            loader.expect(later, 0, ())
        yield part, loader.take(part, 0, ())[1]


def _unchanged(samples: Any) -> Any:
    return samples


def _odd(shapes: Mapping[int, Any]) -> dict[int, str]:
    """Return the samples whose shapes are not those of most, if most have the same."""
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


def _not_finite(data: Data) -> list[int]:
    """Return the positions of rows in memory that hold NaN or infinity."""
    bad = torch.zeros(len(data), dtype=torch.bool)
    for values in (data.x, data.y):
        if values.is_floating_point() and len(values):
            bad |= ~values.reshape(len(values), -1).isfinite().all(1)
    return [int(each) for each in bad.nonzero()]


def _without(data: Data, damage: Damage, name: str) -> Data:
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
