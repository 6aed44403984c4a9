"""Notices that the workers of a server have different data."""

from __future__ import annotations

from collections import deque
from math import ceil, inf
from statistics import mean

import torch
from torch import Tensor
from torch.nn import functional

from quorate.programs.local_steps.skew import LAG, find_skew, is_clear
from quorate.programs.rounds.messages import Pace, Update
from quorate.programs.rounds.rule import Round

_WIDTH = 509  # entries of a sketch; a prime, so that the rows of a weight matrix don't fall on the same entries
_WINDOW = 8  # steps whose changes are added up, at least
_KEPT = 16  # windows
_MEASUREMENTS = 24  # whose mean counts
_MATURE = 2000  # steps after which Adam has forgotten its start
_SIMILAR_AGE = 0.75
_OF_AGES = 0.5  # the skew that optimizers of different ages may show; 0.25 is usual


class SkewWatch:
    """Keeps sketches of the changes, beginning with what a pace knows."""

    def __init__(self, pace: Pace) -> None:
        self.skew = pace.skew
        """The mean result of `find_skew`, if it is clear; otherwise 0."""
        self._measured = deque([pace.skew] * _MEASUREMENTS if pace.skew else (), maxlen=_MEASUREMENTS)
        self._origins: dict[int, tuple[int, int]] = {}  # each worker's first step, and that of its last update
        self._ages_differ = False
        self._begin(pace)

    def note_ages(self, round: Round) -> None:
        """Allow for a young Adam, whose own scales give it another direction on the same data."""
        for contributions in round.contributions.values():
            for worker, each in contributions.items():
                if each.update.schedule is not None:
                    self._origins[worker] = (each.update.schedule.origin, round.step)
        recent = round.step - _KEPT * self._length
        ages = [min(_MATURE, round.step - first) for first, last in self._origins.values() if last >= recent]
        self._ages_differ = bool(ages) and min(ages) < _SIMILAR_AGE * max(ages)

    def _begin(self, pace: Pace) -> None:
        self.pace = pace
        self._length = pace.cycle * ceil(_WINDOW / pace.cycle)
        self._windows: deque[dict[int, Tensor]] = deque([{}], maxlen=_KEPT)
        self._rounds = 0
        self._last: dict[int, Update] = {}

    def add(self, round: Round, pace: Pace, fidelity: float) -> None:
        """Take a regular round, and the result of `get_fidelity` for its codec."""
        if not pace.has_same_rounds(self.pace):
            self._begin(pace)
        window = self._windows[-1]
        for contributions in round.contributions.values():
            terms = {}
            for worker, each in contributions.items():
                if each.change is not None and each.change.buckets and not each.update.has_ended:
                    bucket, message, context = each.change.select(-1)
                    terms[worker] = (message, 1.0, context._replace(step=0))  # which always samples the same blocks
                    self._last[worker] = each.update
            if terms:
                rows, _ = bucket.sample(list(terms.values()))
                sketches = functional.pad(rows, (0, -rows.shape[1] % _WIDTH)).view(len(rows), -1, _WIDTH).sum(1)
                for worker, sketch in zip(terms, sketches, strict=True):
                    window[worker] = sketch + window.get(worker, 0.0)
        self._rounds += 1
        if self._rounds * self.pace.period % self._length == 0:
            self._judge(fidelity)
            self._windows.append({})
            self._last = {}

    def _judge(self, fidelity: float) -> None:
        # A slow worker's momentum lasts for more of the run's steps.
        speeds = {
            worker: each.speed for worker, each in self._last.items() if each.speed * self._length * _KEPT > 2 * LAG
        }
        if len(speeds) < 2:
            return
        steps = min(speeds.values()) * self._length
        distance = max(2, round(LAG / steps))  # neighbours share the codec's error
        if distance >= len(self._windows):
            return
        compared = (self._windows[-1], self._windows[-1 - distance])
        workers = [each for each in speeds if each in compared[1]]
        if len(workers) < 2:
            return
        rows = functional.normalize(
            torch.stack([torch.stack([one[each] for each in workers]) for one in compared]), dim=2
        )
        now, before = (rows - rows.mean(1, keepdim=True)).flatten(1)
        correlation = float(functional.cosine_similarity(now, before, dim=0))
        # The codec's error hides a part of it. In a sum of changes, only that of the first and the last one is left.
        correlation *= 1 + (1 / fidelity - 1) * (self.pace.cycle / self._length) ** 2
        momentum = max(each.momentum for each in self._last.values())
        difference = float(now.square().sum()) / (len(workers) - 1)
        skew = find_skew(correlation, difference, momentum, distance * steps)
        self.add_measurement(skew, len(workers), min(1.0, steps / _WINDOW / 2))

    def add_measurement(self, skew: float, workers: int, independence: float) -> None:
        """Take a result of `find_skew`, and the share of such results that count as independent."""
        if self._ages_differ and not self.skew and skew < _OF_AGES:
            skew = min(skew, 0.0)
        self._measured.append(skew)
        skew = mean(self._measured)
        self.skew = skew if is_clear(skew, workers, inf if self.skew else independence * len(self._measured)) else 0.0
