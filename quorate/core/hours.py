"""A daily time window, in this machine's local time."""

from __future__ import annotations

import re
from datetime import datetime
from typing import NamedTuple

_DAY = 86_400
_FORM = re.compile(r"(\d\d?)(?::(\d\d))?\s*(?:-|to)\s*(\d\d?)(?::(\d\d))?", re.ASCII)


class Hours(NamedTuple):
    """A daily time window, which may span midnight; start and end are in seconds since midnight."""

    start: int
    end: int

    @classmethod
    def read(cls, text: str) -> Hours:
        """Read `20:00-06:00` or `8-18`.

        Raises:
            ValueError: if the text has another form, or the window is empty.
        """
        match = _FORM.fullmatch(text.strip())
        times = [int(each or 0) for each in match.groups()] if match else [99] * 4
        start, end = (3600 * hour + 60 * minute for hour, minute in (times[:2], times[2:]))
        if not (max(start, end) <= _DAY and start % _DAY != end % _DAY and max(times[1], times[3]) < 60):
            raise ValueError(f"it must be two times of day, such as 20:00-06:00; got {text!r}")
        return cls(start % _DAY, end % _DAY)

    def until_start(self, now: datetime) -> float:
        """Return the seconds until the window next opens; 0 while it is open."""
        to_start, to_end = self._seconds_to_start_and_end(now)
        return to_start if to_start < to_end else 0.0

    def until_end(self, now: datetime) -> float:
        """Return the seconds until the window next closes."""
        return self._seconds_to_start_and_end(now)[1]

    def _seconds_to_start_and_end(self, now: datetime) -> tuple[float, float]:
        """Return the seconds from `now` until the daily window next opens, and until it next closes."""
        time = 3600 * now.hour + 60 * now.minute + now.second + now.microsecond / 1e6
        return (self.start - time) % _DAY or _DAY, (self.end - time) % _DAY or _DAY

    def __str__(self) -> str:
        """Format the time window as "HH:MM to HH:MM"."""
        return " to ".join(f"{each // 3600:02}:{each % 3600 // 60:02}" for each in self)
