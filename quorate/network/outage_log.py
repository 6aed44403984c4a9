"""Log messages of a client that can't reach its server."""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf

from quorate.core.log import Problem

_AGAIN = 60.0  # seconds without contact after which the client logs it a second time; then the intervals double
_DAY = 86_400.0


class OutageLog:
    """Logs for how long the server has been unreachable, and until when the client tries to reconnect.

    Args:
        log: the callback that receives each line of text.
    """

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log, self._since, self._due = log, -inf, 0.0

    def record_failure(self, reason: str, since: float, give_up: float | None) -> None:
        """Record a failed connection attempt; log the first of an outage, and later ones at doubling intervals.

        Args:
            reason: the server's address, and the error.
            since: when the server was last in contact, by `time.monotonic`.
            give_up: seconds without contact after which the client ends; None: never.
        """
        if since != self._since:
            self._since, self._due = since, 0.0
        seconds = time.monotonic() - since
        if seconds < self._due:
            return
        lasting = f" for {seconds / 60:.0f} min" if self._due else ""
        self._due = max(_AGAIN, 2 * self._due)
        until = "" if give_up is None or give_up == inf else f" until {_format_time_in(give_up - seconds)}"
        self._log(Problem(f"no connection{lasting} to {reason}; reconnecting{until}"))


def last_run_hint(finished: bool | None) -> str | None:
    """Return a hint on the last run for a client that finds no server; None if it has not taken part in a run yet.

    Args:
        finished: whether the client knows that its last run is finished; None: it has had no run.
    """
    if finished is None:
        return None
    if finished:
        return "the last run of this client is finished; it waits for a server that begins another one"
    return "if the last run of this client has ended, `quorate resume RUN` on the server informs it"


def _format_time_in(seconds: float) -> str:
    """Format the local time `seconds` from now, with the date if that is a day or more away."""
    return time.strftime("%H:%M:%S" if seconds < _DAY else "%Y-%m-%d %H:%M", time.localtime(time.time() + seconds))
