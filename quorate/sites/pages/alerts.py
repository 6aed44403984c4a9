"""Alerts shared by the operator's and the sites' live pages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta

SOON = timedelta(days=30)
"""How long before a certificate expires an alert is shown."""
_RECENT = timedelta(days=7)  # how long a failure is shown as an alert
_JUST = timedelta(minutes=10)  # how long a problem of a running training run is shown as an alert


def expiry(what: str, ends: datetime, renewal: str) -> Iterator[str]:
    """Yield an alert if a certificate expires soon, or has expired.

    Args:
        renewal: instructions for renewing the certificate.
    """
    now = datetime.now(UTC)
    if ends - now < SOON:
        yield f"{what} {'ends' if ends > now else 'has ended'} on {ends:%Y-%m-%d}. To renew it: {renewal}."


def join_names(names: Sequence[str]) -> str:
    """Join names for a sentence, as in "a, b and c"."""
    return " and ".join(each for each in (", ".join(names[:-1]), *names[-1:]) if each)


def recent_problems(problems: Sequence[Mapping[str, str]], running: Mapping[str, str]) -> Iterator[str]:
    """Yield the problems that running training runs have had in the last minutes.

    Args:
        problems: events that need attention, the newest first.
        running: start time of each running training run, by its name in the events.
    """
    since = (datetime.now(UTC) - _JUST).isoformat()
    for each in problems:
        if each["time"] >= max(since, running.get(each["training"], "~")):
            yield f"{each['training']}: {each['text']}"


def is_recent(time: str) -> bool:
    """Return whether an ISO timestamp is within the last seven days, so that a failure still needs attention."""
    return bool(time) and datetime.now(UTC) - datetime.fromisoformat(time) < _RECENT
