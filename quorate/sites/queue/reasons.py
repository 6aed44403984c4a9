"""The sentences that tell an operator why a training waits, or can't go on."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.sites.queue.board import Tally

_SHOWN = 3  # clients in a line
_REASON = 450  # characters of one client's reason


def describe_too_few(tally: Tally, needed: int, names: Sequence[str], repeat: str) -> str:
    """Describe how many clients take part in a training run, and why the others don't.

    Args:
        names: The names of all clients.
        repeat: The command that repeats the training.
    """
    count = f"{len(tally.willing)} of at least {needed} clients take part"
    advice = f"`{repeat}` begins a new training" if tally.ended else ""
    return "; ".join(filter(None, [count, describe_left_out(tally, names), advice]))


def describe_left_out(tally: Tally, names: Sequence[str]) -> str:
    """Describe which clients don't take part in a training run, and why; "" if all do."""
    parts = _format_groups(names, ("away", tally.absent)) + _describe_pending_decisions(tally, names)
    if tally.ended:
        parts.append(
            f"it has already ended at {_format_client_names(tally.ended, names)}, as after the restoration of a backup"
        )
    parts += [f"refused by {why[:_REASON]}" for why in list(tally.refusing.values())[:_SHOWN]]
    if len(tally.refusing) > _SHOWN:
        parts.append(f"{len(tally.refusing) - _SHOWN} others refuse, too")
    return "; ".join(parts)


def describe_undecided(tally: Tally, names: Sequence[str], start: str) -> str:
    """Describe whose decision a training run is waiting for, although enough clients take part.

    Args:
        start: The command that begins the training without them.
    """
    return "; ".join([*_describe_pending_decisions(tally, names), f"`{start}` begins without them"])


def _describe_pending_decisions(tally: Tally, names: Sequence[str]) -> list[str]:
    """Return phrases that name the sites where a person has to decide, and those with no decision yet."""
    return _format_groups(names, ("a person has to decide at", tally.asking), ("no decision yet from", tally.undecided))


def _format_groups(names: Sequence[str], *groups: tuple[str, Sequence[int]]) -> list[str]:
    """Format each non-empty group of client numbers as "label: names"."""
    return [f"{what}: {_format_client_names(numbers, names)}" for what, numbers in groups if numbers]


def _format_client_names(numbers: Sequence[int], names: Sequence[str]) -> str:
    """Join the names of the first few clients, followed by the number of remaining ones."""
    more = f" and {len(numbers) - _SHOWN} others" if len(numbers) > _SHOWN else ""
    return ", ".join(f"`{names[each]}`" for each in numbers[:_SHOWN]) + more
