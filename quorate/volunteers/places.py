"""The places of a federation whose server runs on an event loop, for the threads that answer volunteers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from quorate.core.errors import RunError
from quorate.engines.grpc.server import FederationServer

T = TypeVar("T")
HOLD = 600.0
"""Seconds for which the place of an absent volunteer is held for it, though others want it."""
_ANSWER_SECONDS = 10.0  # for the event loop to answer


@dataclass(frozen=True)
class VolunteerPlaces:
    """Who uses which place, and what clients have done.

    Args:
        hold: see `HOLD`.
        fixed: no place is given to another client: those with keys for secure aggregation are known to each other.
    """

    server: FederationServer
    hold: float = HOLD
    fixed: bool = False

    def vacant(self) -> Sequence[int]:
        """Return the numbers of clients that have been away for long enough, in the order in which others get them."""
        return () if self.fixed else self.on_loop(lambda: self.server.places.vacant(self.hold))

    def hand_over(self, registrations: Collection[int]) -> None:
        """Let newcomers begin, if need be in the places of others."""

        def hand_over() -> None:
            for registration in registrations:
                self.server.places.hand_over(registration)

        self.on_loop(hand_over)

    def samples(self) -> Mapping[int, float]:
        """Return what clients have contributed, by registration."""
        return self.server.samples()

    def exclusions(self) -> Mapping[int, str]:
        """Return why clients are excluded, by registration."""
        return self.on_loop(self.server.places.exclusions)

    def on_loop(self, function: Callable[[], T]) -> T:
        """Call a function on the event loop.

        Raises:
            RunError: if that takes too long.
        """
        try:
            return self.server.on_loop(function, _ANSWER_SECONDS)
        except TimeoutError as error:
            raise RunError("the server is busy, or ends", "try again") from error
