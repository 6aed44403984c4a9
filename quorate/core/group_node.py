"""Groups of workers, like MPI communicators: the engine-independent part of a group's `Node`.

Each group has a communication context of its own: a message, or a call of a collective, matches only those of the same
group, although the tags are the same numbers. So calls of several groups, and of all workers, can't be confused.

Source: MPI Forum, "MPI: A Message-Passing Interface Standard", version 4.1, section 7.2 (groups, contexts,
communicators).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from operator import index
from typing import Any

from quorate.core.errors import RunError
from quorate.core.node import Departed, Node

TAG_STEP = 1 << 21
"""A bound above the largest tag of any engine; `tag_offset` returns multiples of it."""
_CONTEXTS = (1 << 32) - 1  # so that a tag with its context stays below 2**53, the largest integer of JSON


class GroupNode:
    """A node for a subset of the ranks, renumbered from 0; all calls except communication go to the worker's node.

    Each engine has a subclass that implements the communication.

    Args:
        worker: the worker's node for all ranks.
        ranks: the members' global ranks, as returned by `members`.
    """

    def __init__(self, worker: Node, ranks: tuple[int, ...]) -> None:
        """Renumber the given ranks from 0, and delegate all calls except communication to the worker's node."""
        self.ranks = ranks
        """The members' numbers in the whole run."""
        self.position = {rank: position for position, rank in enumerate(ranks)}
        """The members' ranks in this group, by their numbers in the whole run."""
        self.rank, self.size = self.position[worker.rank], len(ranks)
        self.supports_point_to_point = worker.supports_point_to_point
        self.now, self.secret, self.compute = worker.now, worker.secret, worker.compute
        self.spawn, self.background, self.sleep = worker.spawn, worker.background, worker.sleep
        self.should_checkpoint, self.evaluates = worker.should_checkpoint, worker.evaluates
        self.restore, self.commit = worker.restore, worker.commit
        self._among = worker.among

    def among(self, ranks: Sequence[int]) -> Node:
        """Return the node of a subgroup, whose members are given by their ranks within this group."""
        return self._among([self.ranks[rank] for rank in members(self, ranks)])

    def renumber_departure(self, departed: Departed) -> Departed:
        """Return a `Departed` error with the member's rank within this group; its message keeps the global rank."""
        return Departed(self.position[departed.rank], departed.why, departed.rank_in_run)


def members(node: Node | GroupNode, ranks: Sequence[int]) -> tuple[int, ...]:
    """Validate the ranks passed to `node.among`, and return them as a tuple.

    Raises:
        RunError: if there is no such rank, one occurs twice, or the caller's own is not among them.
    """
    caller, of = f"rank {rank_in_run(node)} calls `among", _group_suffix(node)
    try:
        chosen = tuple(index(rank) for rank in ranks)
    except TypeError as error:
        raise RunError(f"{caller}({ranks})`, but it takes a list of integers", "node.among([0, 1])") from error
    caller = f"{caller}({_format_rank_list(chosen)})`"
    unknown = next((rank for rank in chosen if not 0 <= rank < node.size), None)
    if unknown is not None:
        raise RunError(f"{caller}, but there is no rank {unknown} among the {node.size} ranks{of}")
    if len(set(chosen)) < len(chosen):
        raise RunError(f"{caller}, which names a rank twice", "name each rank once")
    if node.rank not in chosen:
        own = f", where it is rank {node.rank}" if of else ""
        raise RunError(
            f"{caller}, to which it does not belong{own}", "only the members call `among`, all with the same list"
        )
    return chosen


def rank_in_run(node: Node | GroupNode) -> int:
    """Return a worker's global rank, for error messages."""
    return node.ranks[node.rank] if isinstance(node, GroupNode) else node.rank


def no_such_rank(node: Node | GroupNode, what: str, rank: int) -> RunError:
    """Build the error for a message to or from a rank that does not exist.

    Args:
        what: the action, e.g. "sends to".
    """
    return RunError(
        f"rank {rank_in_run(node)} {what} rank {rank}{_group_suffix(node)}, but there are {node.size} ranks",
        f"ranks of a group are numbered from 0 to {node.size - 1}" if _group_suffix(node) else None,
    )


def tag_offset(ranks: Sequence[int], others: Mapping[tuple[int, ...], Any]) -> int:
    """Return the offset to add to each tag of a group, which separates its messages from those of other groups.

    The offset is derived from the ranks, so all members get the same one without communicating.

    Args:
        others: the worker's existing groups, by their ranks.

    Raises:
        RunError: if another group has the same offset, which happens for one pair of groups in four billion.
    """
    context = _hash_context_id(ranks)
    same = next((other for other in others if other != tuple(ranks) and _hash_context_id(other) == context), None)
    if same is not None:
        raise RunError(
            f"the groups of ranks {_format_rank_list(ranks)} and {_format_rank_list(same)} can't be told apart",
            "list the ranks of one group in another order",
        )
    return context * TAG_STEP


def _hash_context_id(ranks: Sequence[int]) -> int:
    """Hash a group's ranks to the positive id of its communication context."""
    return 1 + int.from_bytes(blake2b(repr(tuple(ranks)).encode(), digest_size=8).digest(), "big") % _CONTEXTS


def _group_suffix(node: Node | GroupNode) -> str:
    """Return " of the group of ranks ..." for error messages, or "" if the node is not a group."""
    return f" of the group of ranks {format_ranks(node.ranks)}" if isinstance(node, GroupNode) else ""


def format_ranks(ranks: Sequence[int], most: int = 8) -> str:
    """Format ranks as "0, 2, 4", truncated after `most` entries."""
    return ", ".join(map(str, ranks[:most])) + (", ..." if len(ranks) > most else "")


def _format_rank_list(ranks: Sequence[int]) -> str:
    return f"[{format_ranks(ranks)}]"
