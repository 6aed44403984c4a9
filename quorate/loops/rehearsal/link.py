"""The link that a rehearsal assumes, and the time that messages take on it."""

from __future__ import annotations

from typing import NamedTuple

from quorate.engines.simulator.network import GLOO
from quorate.programs.auto_choice.script_links import assume_links
from quorate.programs.auto_choice.timings import Timings

# See `benchmarks.slow_links.rehearsal` for these.
_MESSAGE_BYTES = 400  # of a short message, with gloo's handshake and TCP's headers
_CALL_TRIPS = 1.5  # round trips of a collective call with a short message for each peer
_JOINING_TRIPS = 60  # round trips until the processes have found each other
_JOINING_BYTES = 20_000  # that the first machine sends to each other one meanwhile


class Traffic(NamedTuple):
    """What a worker has sent."""

    size: int
    messages: int

    def since(self, before: Traffic) -> Traffic:
        """Return the difference from an earlier count."""
        return Traffic(self.size - before.size, self.messages - before.messages)


class Link(NamedTuple):
    """Some machines with equal links.

    Args:
        rate: The bytes per second that each can send, and receive.
        round_trip: In seconds.
    """

    machines: int
    rate: float
    round_trip: float

    @property
    def per_byte(self) -> float:
        """The seconds for a byte of a long message, while others arrive."""
        return GLOO.ring_framing / self.rate

    @property
    def timings(self) -> Timings:
        """What `auto` would measure."""
        return assume_links(Timings((0.0,) * self.machines, 0.0), self.round_trip, self.per_byte)

    def forecast_traffic(self, traffic: Traffic) -> float:
        """Return the seconds of collective calls for which the script waits."""
        calls = traffic.messages / (self.machines - 1)
        size = traffic.size + traffic.messages * _MESSAGE_BYTES
        return size * self.per_byte + calls * _CALL_TRIPS * self.round_trip

    def forecast_joining(self) -> float:
        """Return the seconds in which the processes form a group."""
        return _JOINING_TRIPS * self.round_trip + _JOINING_BYTES * (self.machines - 1) * self.per_byte
