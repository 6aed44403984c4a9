"""Tells when a step of several optimizers is complete, so that none of them changes a model that has been averaged."""

from __future__ import annotations


class StepEnds:
    """The first optimizer counts the steps. A step also includes those that have followed it in the previous one.

    Args:
        count: The number of optimizers.
    """

    def __init__(self, count: int) -> None:
        self._leading: set[int] = set()  # those that step before the first one
        self._expected = set(range(1, count))
        self._followed: set[int] | None = None
        self._is_open = False

    def add(self, number: int) -> bool:
        """Note that an optimizer has stepped, and return whether that completes a step."""
        if number == 0:
            if self._followed is not None:
                self._expected = self._followed
            self._expected -= self._leading
            self._followed = set()
            self._is_open = True
        elif self._followed is None:
            self._leading.add(number)
            return False
        else:
            self._followed.add(number)
        return self._expected <= self._followed and self.close()

    def close(self) -> bool:
        """Wait no longer for any optimizer, and return whether that completes a step."""
        was_open = self._is_open
        self._is_open = False
        return was_open
