"""The sentences that tell an operator why a training waits, or can't go on."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorate.sites.queue.board import Tally

_SHOWN = 3  # different reasons in a line
_NAMED = 20  # clients in a list


def describe_too_few(tally: Tally, needed: int, names: Sequence[str], repeat: str) -> str:
    """Describe how many clients take part in a training run, and why the others don't.

    Args:
        names: The names of all clients.
        repeat: The command that repeats the training.
    """
    count = f"{len(tally.willing)} of at least {needed} clients take part"
    advice = f"`{repeat}` begins a new training" if tally.ended else ""
    if tally.refusing and not tally.ended and tally.able < needed:
        advice = "it can't start while so many refuse"
    return "; ".join(filter(None, [count, describe_left_out(tally, names), advice]))


def describe_left_out(tally: Tally, names: Sequence[str]) -> str:
    """Describe which clients don't take part in a training run, and why; "" if all do."""
    parts = _format_groups(names, ("away", tally.absent)) + _describe_pending_decisions(tally, names)
    if tally.ended:
        parts.append(
            f"it has already ended at {_format_client_names(tally.ended, names)}, as after the restoration of a backup"
        )
    parts += _describe_reasons("refused by", tally.refusing, tally, names)
    return "; ".join(parts)


def describe_undecided(tally: Tally, names: Sequence[str], start: str) -> str:
    """Describe whose decision a training run is waiting for, although enough clients take part.

    Args:
        start: The command that begins the training without them.
    """
    return "; ".join([describe_left_out(tally, names), f"`{start}` begins without them"])


def _describe_pending_decisions(tally: Tally, names: Sequence[str]) -> list[str]:
    """Return phrases that name the sites where a person has to decide, and those with no decision yet."""
    asking = _describe_reasons("a person has to decide at:", tally.asking, tally, names)
    return asking + _format_groups(names, ("no decision yet from", tally.undecided))


def _describe_reasons(label: str, clients: Iterable[int], tally: Tally, names: Sequence[str]) -> list[str]:
    """Return a phrase for each of the first few reasons, with the clients that give it."""
    groups = dict[str, list[int]]()
    for number in clients:
        why = tally._reasons.get(number, "").removesuffix(".")
        if why not in groups and len(groups) >= _SHOWN:
            why = "see the queue's events"
        groups.setdefault(why, []).append(number)
    return [f"{label} {_format_client_names(each, names)}: {why}".removesuffix(": ") for why, each in groups.items()]


def _format_groups(names: Sequence[str], *groups: tuple[str, Sequence[int]]) -> list[str]:
    """Format each non-empty group of client numbers as "label: names"."""
    return [f"{what}: {_format_client_names(numbers, names)}" for what, numbers in groups if numbers]


def _format_client_names(numbers: Sequence[int], names: Sequence[str]) -> str:
    """Join the names of the first few clients, followed by the number of remaining ones."""
    more = f" and {len(numbers) - _NAMED} others" if len(numbers) > _NAMED else ""
    return ", ".join(f"`{names[each]}`" for each in numbers[:_NAMED]) + more
