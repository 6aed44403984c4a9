"""How often an internet address may do something."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address, ip_network
from time import monotonic


def network_of(address: str) -> str:
    """Return what is counted as one address: of IPv6 the first 64 bits, as a household has all others."""
    found = ip_address(address.partition("%")[0])
    if isinstance(found, IPv6Address):
        if found.ipv4_mapped is None:
            return str(ip_network((found, 64), strict=False))
        found = found.ipv4_mapped
    return str(found)


class RateLimit:
    """Counts events by address, within a span of time.

    Args:
        most: events of an address.
        seconds: the span.
        clock: returns the time in seconds.
    """

    def __init__(self, most: int, seconds: float, clock: Callable[[], float] = monotonic) -> None:
        self.most, self.seconds, self._clock = most, seconds, clock
        self._events: dict[str, deque[float]] = {}
        self._lock = threading.Lock()

    def allows(self, address: str) -> bool:
        """Count an event, unless there were too many."""
        now, network = self._clock(), network_of(address)
        with self._lock:
            self._events = {
                key: events for key, events in self._events.items() if events[-1] > now - self.seconds
            }  # so that it holds no more than the addresses of one span
            events = self._events.setdefault(network, deque())
            while events and events[0] <= now - self.seconds:
                events.popleft()
            if len(events) >= self.most:
                return False
            events.append(now)
            return True
