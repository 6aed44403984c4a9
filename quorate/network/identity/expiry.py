"""Reminders that a certificate expires: 30 and 7 days before, and after expiry."""

from __future__ import annotations

import datetime
from collections.abc import Hashable

from quorate.network.identity import x509

_DAY = datetime.timedelta(days=1)
_REMINDERS = (0.0, 7.0, 30.0)  # days before the end
_LONG = 90.0  # days of validity; certificates for less have earlier reminders in proportion


def days_left(expires: datetime.datetime) -> float:
    """Return the days until a certificate expires; negative afterwards."""
    return (expires - x509.now()) / _DAY


def describe_expiry(expires: datetime.datetime) -> str:
    """Return a phrase such as "expires on DATE, in 3 days" or "expired on DATE"."""
    left = days_left(expires)
    if left <= 0:
        return f"expired on {expires:%Y-%m-%d}"
    return f"expires on {expires:%Y-%m-%d}, in {left:.0f} day{'s' if round(left) != 1 else ''}"


def due_reminder(expires: datetime.datetime, validity: float = _LONG) -> float | None:
    """Return the expiry reminder that is due, as its days before expiry (30, 7 or 0); None if none is due.

    Args:
        validity: days for which the certificate was issued.
    """
    left, scale = days_left(expires), min(1.0, validity / _LONG)
    return next((days for days in _REMINDERS if left <= days * scale), None)


class Reminders:
    """Tracks which certificate expiry reminders have been given, so that each is given once."""

    def __init__(self) -> None:
        """Create an empty record of the certificate expiry reminders that have been given."""
        self._given = dict[Hashable, float]()

    def is_new(self, of: Hashable, due: float | None) -> bool:
        """Return whether a reminder is due and has not been given yet, and mark it as given.

        Args:
            of: the certificate's owner.
            due: the result of `due_reminder`.
        """
        if due is None:
            self._given.pop(of, None)
        elif due != self._given.get(of):
            self._given[of] = due
            return True
        return False
