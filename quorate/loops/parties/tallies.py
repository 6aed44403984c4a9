"""The sums behind a pooled metric. They are integers, so they are exact for values of any size, and in any order.

Each metric has its own count of rows and parties, since a party may lack one metric and have the others.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import isinf, isnan
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.programs.rounds.messages import InvalidMessage, Mean

MOST_ROWS = 10**12
_SCALE = 1 << 1074  # each float64 is a multiple of its inverse
_BITS = 21  # of a word, so that the sum of 1,000 parties' words fits into an int32
_ROW_WORDS = 2
_TOTAL_WORDS = 102  # which hold the largest float64 times `_SCALE` and `MOST_ROWS`
_METRIC_WORDS = 2 + _ROW_WORDS + _TOTAL_WORDS


class Tally(NamedTuple):
    """One metric of some parties.

    Args:
        parties: The number of those whose value is not NaN.
        infinite: The number of those whose value is infinite.
        total: The sum of value times rows, in units of 1 / `_SCALE`.
    """

    parties: int = 0
    infinite: int = 0
    rows: int = 0
    total: int = 0

    def compute_mean(self) -> Mean:
        """Return the mean over the rows; an infinite value at one party leaves none."""
        if self.infinite or not self.rows:
            return Mean(None, 0, self.parties, is_infinite=self.infinite > 0)
        return Mean(float(Fraction(self.total, self.rows * _SCALE)), self.rows, self.parties)


def make_tally(rows: int, value: float) -> Tally:
    """Return the tally of one party's mean over its rows."""
    if not rows or isnan(value):
        return Tally()
    if isinf(value):
        return Tally(parties=1, infinite=1)
    return Tally(parties=1, rows=rows, total=int(Fraction(value) * _SCALE) * rows)


def add_tallies(parts: Sequence[tuple[int, Mapping[str, float]]]) -> dict[str, Tally]:
    """Return the tally of each metric that any of some parts has, given the rows and the metrics of each part."""
    tallies = {}
    for name in sorted({name for _, values in parts for name in values}):
        own = [make_tally(rows, values[name]) for rows, values in parts if name in values]
        tallies[name] = Tally(*map(sum, zip(*own, strict=True)))
    return tallies


def _split(number: int, count: int) -> list[int]:
    sign = -1 if number < 0 else 1
    return [sign * ((abs(number) >> (_BITS * place)) % (1 << _BITS)) for place in range(count)]


def _join(words: Iterable[int]) -> int:
    return sum(word << (_BITS * place) for place, word in enumerate(words))


def count_words(metrics: int) -> int:
    """Return the length of the result of `encode`."""
    return _ROW_WORDS + metrics * _METRIC_WORDS


def encode(rows: int, tallies: Sequence[Tally], needs_all: bool) -> Tensor:
    """Return one party's words (k,), which can be added to those of the others.

    Args:
        needs_all: Whether a metric must stay unreadable unless all parties have it. The sum over the other parties
            might be that of a single one, and its rows would show those of this one. So this party sends random words
            for a metric that it lacks, which make the sum random.
    """
    words = _split(rows, _ROW_WORDS)
    for tally in tallies:
        is_hidden = needs_all and tally.rows != rows
        words += [int(tally.parties > 0 and not is_hidden), int(tally.infinite > 0)]
        if is_hidden:
            words += [secrets.randbits(32) - (1 << 31) for _ in range(_ROW_WORDS + _TOTAL_WORDS)]
        else:
            words += _split(tally.rows, _ROW_WORDS) + _split(tally.total, _TOTAL_WORDS)
    return torch.tensor(words, dtype=torch.int32, device="cpu")


def decode(words: Tensor, parties: int, needs_all: bool) -> tuple[int, list[Mean]]:
    """Return the rows and the means of a sum of several parties' words, or raise `InvalidMessage`."""
    numbers = words.tolist()
    rows = _join(numbers[:_ROW_WORDS])
    if not 0 <= rows <= parties * MOST_ROWS:
        raise InvalidMessage("a number of rows that no party can have")
    means = []
    for start in range(_ROW_WORDS, len(numbers), _METRIC_WORDS):
        having, infinite, *rest = numbers[start : start + _METRIC_WORDS]
        tally = Tally(having, infinite)
        if not infinite and (having == parties or not needs_all):
            tally = Tally(having, 0, _join(rest[:_ROW_WORDS]), _join(rest[_ROW_WORDS:]))
        if not (0 <= having <= parties and 0 <= tally.rows <= rows):
            raise InvalidMessage("a metric with more rows or parties than its validation")
        try:
            means.append(tally.compute_mean())
        except OverflowError as error:
            raise InvalidMessage("a metric that is no mean of finite numbers") from error
    return rows, means
