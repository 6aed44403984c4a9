"""Replaces the names that a tracker refuses."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from quorate.core.warning_kinds import Expense
from quorate.runs.trackers.follower import warn


class Names:
    """The names of one run's metrics or parameters in a tracker; different names stay different.

    Args:
        library: The tracker's name, for the warning.
        repair: A function that returns the nearest name that the tracker accepts.
    """

    def __init__(self, library: str, repair: Callable[[str], str]) -> None:
        """Create an empty mapping from metric or parameter names to names that the tracker `library` accepts."""
        self._library, self._repair = library, repair
        self._known: dict[str, str] = {}

    def rename[T](self, values: Mapping[str, T]) -> dict[str, T]:
        """Return the values keyed by names that the tracker accepts, and warn once about each replaced name."""
        for name in sorted(values.keys() - self._known.keys(), key=lambda each: (self._repair(each) != each, each)):
            accepted, number = self._repair(name), 1
            while accepted in self._known.values():
                number += 1
                accepted = f"{self._repair(name)}_{number}"
            self._known[name] = accepted
            if accepted != name:
                warn(Expense(f"{self._library} can't store the name `{name}`, and receives it as `{accepted}`"))
        return {self._known[name]: value for name, value in values.items()}
