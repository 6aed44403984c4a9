"""Detects deadlocks in which a real worker waits for a message that is stuck behind an unreceived earlier one.

This happens where a program waits for sends of more than `mailbox` has room for, and its peer receives them in another
order. MPI calls such a program unsafe.

Source: MPI Forum, "MPI: A Message-Passing Interface Standard", version 4.1, section 3.5 (resource limitations).
"""

from __future__ import annotations

import time
from typing import Protocol

from quorate.core.errors import QuorateError
from quorate.core.group_node import TAG_STEP, format_ranks
from quorate.engines.processes.mailbox import UNEXPECTED_MESSAGES, Mailbox

_PERSISTS = 5.0  # seconds: more than the age of any heartbeat of a rank that counts as alive


def describe_send(rank: int, tag: int) -> str:
    """Return the description of a send that errors and heartbeats use."""
    return f"send to rank {rank} (tag {tag})"


class WaitingWorker(Protocol):
    """The interface through which deadlock detection inspects a worker's own program and its peers."""

    @property
    def rank(self) -> int:
        """The worker's global rank."""

    def has_one_coroutine(self) -> bool:
        """Return whether the worker's program has no background coroutine that could run while it waits."""

    def peer_waits_in(self, peer: int, call: str) -> bool:
        """Return whether another worker is blocked in the named call, with no background coroutine."""


class StandstillCheck:
    """Detects that a receive is deadlocked.

    Args:
        tag: the receive's tag, including the offset of its group.
    """

    def __init__(self, worker: WaitingWorker, mailbox: Mailbox, src: int, tag: int) -> None:
        """Set up deadlock detection for one pending receive from rank `src` with the given tag."""
        self._worker, self._mailbox, self._src, self._tag = worker, mailbox, src, tag
        self._since: float | None = None

    def check(self) -> None:
        """Raise if the receive has been deadlocked for several seconds; call this about once a second while it waits.

        Raises:
            QuorateError: if the message can't arrive; it names both ranks, the tags, and what to do.
        """
        cause = self._find_deadlock()
        if cause is None:
            self._since = None
        elif self._since is None:
            self._since = time.monotonic()
        elif time.monotonic() - self._since > _PERSISTS:
            rank, src, tag = self._worker.rank, self._src, self._tag % TAG_STEP
            raise QuorateError(
                f"rank {rank} waits for a message of tag {tag} from rank {src}, which can't come: {cause[0]}",
                f"on rank {rank}, call `recv` for tag {cause[1]} before it awaits tag {tag}",
            )

    def _find_deadlock(self) -> tuple[str, int] | None:
        """Return why the message can't arrive, and which tag to receive first; None if it may still arrive."""
        if not self._worker.has_one_coroutine():
            return None
        rank, src = self._worker.rank, self._src
        tags, is_full = self._mailbox.blocking_tags(src, self._tag)
        tags = [tag % TAG_STEP for tag in tags]
        if is_full:
            return (
                f"before it, rank {src} has sent over {UNEXPECTED_MESSAGES} messages that rank {rank} has not received"
                f" (tags {format_ranks(tags)})",
                tags[0],
            )
        blocked = [tag for tag in tags if self._worker.peer_waits_in(src, describe_send(rank, tag))]
        return (
            (f"rank {src} waits until rank {rank} receives its message of tag {blocked[0]}", blocked[0])
            if blocked
            else None
        )
