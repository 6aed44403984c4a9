"""Finds out whether test samples repeat training samples, as with `test_data = train_data`, or a copy of a file.

Different people can have equal rows, above all if all columns are categories. A new row then equals a training row
about as often as a training row equals another one. Only matches beyond that rate count.
"""

from __future__ import annotations

import math
from collections import Counter
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from quorate.tasks import Data
from quorate.tasks.data.repeats import _iter_bytes
from quorate.training.training import Training

_MOST_READ = 1024  # samples of each set, if they are read one by one
_DEVIATIONS = 4.0  # standard deviations by which matches must exceed chance
_LEAST_ROWS = 20  # below which equal counts can be chance

_verdicts = WeakKeyDictionary[Training, dict[int | None, bool]]()


def has_seen_test_rows(training: Training, client: int, trained_on: Tensor, data: Data, positions: Tensor) -> bool:
    """Return whether a client's test rows, at `positions` (n,) of `data`, repeat training rows."""
    train = training.task.train
    if not len(positions) or train.absent:
        return False
    key: int | None = client
    if data is not train:  # simulated clients share these test data, and the model has seen the rows of all
        key = None
        trained_on = torch.arange(len(train))
        positions = torch.arange(len(data))
    known = _verdicts.setdefault(training, {})
    if key not in known:
        known[key] = exceeds_chance(_count_samples(train, trained_on), _count_samples(data, positions))
    return known[key]


def exceeds_chance(train: Counter[int], test: Counter[int]) -> bool:
    """Return whether two sets share more rows than independent draws would, given the count of each distinct row."""
    matches = sum(count for row, count in test.items() if row in train)
    if not matches:
        return False
    if train == test and (test.total() >= _LEAST_ROWS or len(test) == test.total()):
        return True
    if _has_copies(train + test):
        return True
    repeated = sum(count for count in train.values() if count > 1)
    chance = (repeated + 1) / (train.total() + 2)
    variance = chance * (1 - chance) * (1 / test.total() + 2 / train.total())
    return matches / test.total() > chance + _DEVIATIONS * math.sqrt(variance)


def _has_copies(rows: Counter[int]) -> bool:
    """Return whether rows were copied before they were split, so that training rows repeat each other, too."""
    if len(rows) >= _LEAST_ROWS and math.gcd(*rows.values()) > 1:
        return True
    # Of independent draws, f(2)^2 <= 1.5 f(1) f(3) is expected, where f(k) distinct rows occur k times.
    times = Counter(rows.values())
    return times[2] >= _LEAST_ROWS and times[2] ** 2 > 6 * (times[1] + 2) * (times[3] + 2)


def _count_samples(data: Data, positions: Tensor) -> Counter[int]:
    """Count samples by a hash of their inputs and targets."""
    if not data.in_memory or data._is_ragged:
        parts = positions[:_MOST_READ, None]
        return Counter(hash(tuple(_iter_bytes(data.take_for_evaluation(each)))) for each in parts)
    counts = Counter[int]()
    for part in filter(len, positions.split(_MOST_READ)):
        tensors = [each[part].detach().cpu().reshape(len(part), -1).double() for each in (data.x, data.y)]
        counts.update(hash(row.tobytes()) for row in torch.cat(tensors, dim=1).numpy())
    return counts
