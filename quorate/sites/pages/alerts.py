"""What both live pages warn of."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta

SOON = timedelta(days=30)
"""Before a certificate ends, it needs attention."""
_RECENT = timedelta(days=7)  # for which a failure does
_JUST = timedelta(minutes=10)  # for which a problem of a training that goes on does


def expiry(what: str, ends: datetime, renewal: str) -> Iterator[str]:
    """Yield a sentence if a certificate ends soon, or has ended.

    Args:
        renewal: how it is renewed.
    """
    now = datetime.now(UTC)
    if ends - now < SOON:
        yield f"{what} {'ends' if ends > now else 'has ended'} on {ends:%Y-%m-%d}. To renew it: {renewal}."


def named(names: Sequence[str]) -> str:
    """Return names as a sentence has them."""
    return " and ".join(each for each in (", ".join(names[:-1]), *names[-1:]) if each)


def just_now(problems: Sequence[Mapping[str, str]], running: Mapping[str, str]) -> Iterator[str]:
    """Yield the problems that running trainings have had in the last minutes.

    Args:
        problems: events, the newest first.
        running: when each of them has begun, by its name in events.
    """
    since = (datetime.now(UTC) - _JUST).isoformat()
    for each in problems:
        if each["time"] >= max(since, running.get(each["training"], "~")):
            yield f"{each['training']}: {each['text']}"


def is_recent(time: str) -> bool:
    """Return whether something, at a stored time, still needs attention."""
    return bool(time) and datetime.now(UTC) - datetime.fromisoformat(time) < _RECENT
