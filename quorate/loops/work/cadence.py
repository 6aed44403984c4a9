"""Predicts after which iteration a loop that accumulates makes its next step."""

from __future__ import annotations


class Cadence:
    """A script may step by its index, or by a counter of its own. These differ only at the start of a pass.

    Args:
        items: The iterations of a step.
        last: The index of a step's last iteration.
    """

    def __init__(self, items: int, last: int, follows_index: bool | None = None) -> None:
        self.items = items
        self._last = last
        self._follows_index = follows_index
        self._candidates: dict[int, bool] = {}  # the indices at which the next step may come, and what each would show

    def predict(self, index: int, accumulated: int) -> int | None:
        """Return the iterations from an index up to the next step, given those since the last one; None if unknown."""
        by_index = (self._last - index) % self.items + 1
        by_counter = self.items - accumulated % self.items
        if by_index == by_counter or self._follows_index:
            return by_index
        if self._follows_index is False:
            return by_counter
        self._candidates = {index + by_index - 1: True, index + by_counter - 1: False}
        return None

    def note_step(self, index: int, ends_pass: bool) -> None:
        """Note the index of a step; many scripts also step after the last iteration of a pass."""
        if not ends_pass:
            self._last = index
            self._follows_index = self._candidates.get(index, self._follows_index)
        self._candidates = {}
