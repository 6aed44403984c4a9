"""Rate limits for each internet address."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address, ip_network
from time import monotonic


def rate_limit_key(address: str) -> str:
    """Return the key under which an address is rate-limited: an IPv4 address itself, or an IPv6 household's /64."""
    found = ip_address(address.partition("%")[0])
    if isinstance(found, IPv6Address):
        if found.ipv4_mapped is None:
            return str(ip_network((found, 64), strict=False))
        found = found.ipv4_mapped
    return str(found)


class RateLimit:
    """Limits the number of events from each address within a sliding time window.

    Args:
        most: maximum number of events from one address in the window.
        seconds: length of the window.
        clock: returns the time in seconds.
    """

    def __init__(self, most: int, seconds: float, clock: Callable[[], float] = monotonic) -> None:
        """Allow each address at most `most` events within any window of `seconds` seconds."""
        self.most, self.seconds, self._clock = most, seconds, clock
        self._events: dict[str, deque[float]] = {}
        self._lock = threading.Lock()

    def allows(self, address: str) -> bool:
        """Return whether an address is still below the limit, and count the event if it is."""
        now, network = self._clock(), rate_limit_key(address)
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
