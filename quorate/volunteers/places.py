"""Gives the threads that answer volunteers access to the client numbers of a server on an event loop."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from quorate.core.errors import RunError
from quorate.engines.grpc.server import FederationServer

HOLD = 600.0
"""Seconds for which an absent volunteer's client number is reserved, even if newcomers want it."""
_ANSWER_SECONDS = 10.0  # for the event loop to answer


@dataclass(frozen=True)
class VolunteerPlaces:
    """Thread-safe access to the server's client numbers, contributions and exclusions.

    Args:
        hold: see `HOLD`.
        fixed: never reassign a client number, because clients with keys for secure aggregation know each other.
    """

    server: FederationServer
    hold: float = HOLD
    fixed: bool = False

    def vacant(self) -> Sequence[int]:
        """Return the numbers of clients that have been away for `hold` seconds, in reassignment order."""
        return () if self.fixed else self.on_loop(lambda: self.server.places.vacant(self.hold))

    def hand_over(self, registrations: Collection[int]) -> None:
        """Give newly registered clients their numbers, replacing any previous holders."""

        def hand_over() -> None:
            """Assign each registration's client number to its new holder on the server."""
            for registration in registrations:
                self.server.places.hand_over(registration)

        self.on_loop(hand_over)

    def samples(self) -> Mapping[int, float]:
        """Return the number of samples that each client has contributed, by registration."""
        return self.server.samples()

    def exclusions(self) -> Mapping[int, str]:
        """Return why clients are excluded, by registration."""
        return self.on_loop(self.server.places.exclusions)

    def on_loop[T](self, function: Callable[[], T]) -> T:
        """Call a function on the event loop.

        Raises:
            RunError: if that takes too long.
        """
        try:
            return self.server.on_loop(function, _ANSWER_SECONDS)
        except TimeoutError as error:
            raise RunError("the server is busy or shutting down", "try again") from error
