"""Moves the progress bars that a loop's body updates itself, as by `bar.update(1)`, for the skipped iterations."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


class _Bar:
    """One bar. The first stride that stands for several shows whether the script has allowed for that."""

    def __init__(self, bar: Any) -> None:
        self._bar = bar
        self._before: float = bar.n
        self._growth: float | None = None  # in each stride; 0 if the bar is left alone
        self._lags = False

    def begin_stride(self, weight: int) -> None:
        # This comes first, since the script may leave its loop in the last iteration.
        if self._lags:
            self._add_skipped(weight)
        self._before = self._bar.n

    def end_stride(self, weight: int) -> None:
        if self._lags:
            return
        growth = self._bar.n - self._before
        if self._growth is None and weight == 1:
            self._growth = max(0, growth)
        elif growth != self._growth:
            self._growth = 0
        elif weight > 1:
            self._lags = True
            self._add_skipped(weight)

    @property
    def growth(self) -> float:
        """That since the stride has begun."""
        return self._bar.n - self._before  # type: ignore[no-any-return]

    def add(self, growth: float) -> None:
        if growth > 0:
            self._bar.update(growth)

    def _add_skipped(self, weight: int) -> None:
        if self._growth and weight > 1:
            self._bar.update((weight - 1) * self._growth)


class OwnBars:
    """Follows the bars that grow equally from each step to the next."""

    def __init__(self) -> None:
        self._bars: list[_Bar] = []
        self._of_item: list[float] = []  # the growth of each in an iteration that makes no step

    def follow(self, bars: Iterable[Any]) -> None:
        """Follow these bars of tqdm in the next pass. A script's own substitute for that class may have no count."""
        distinct = {id(each): each for each in bars if hasattr(each, "n")}
        self._bars = [_Bar(each) for each in distinct.values()]

    def begin_stride(self, weight: int) -> None:
        """Note that the iterations up to the next step stand for `weight` times as many."""
        for each in self._bars:
            each.begin_stride(weight)

    def end_stride(self, weight: int) -> None:
        """Note that they have run."""
        for each in self._bars:
            each.end_stride(weight)

    def end_first_micro_batch(self) -> None:
        """Note that a stride's first iteration has made no step."""
        self._of_item = [each.growth for each in self._bars]

    def skip_micro_batches(self, count: int) -> None:
        """Move the bars for some iterations of the present stride."""
        for bar, growth in zip(self._bars, self._of_item, strict=False):
            bar.add(count * growth)
