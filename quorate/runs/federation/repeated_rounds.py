"""Rounds that a client repeats because its server continues from a backup, which is older than the client's memory.

The memory holds the last round that it includes. If an earlier one is requested, residuals of codecs begin anew, and
personal layers stay as they are. Other algorithms with a memory, such as SCAFFOLD, need server and clients at the same
round: the client ends, and says why.

With secure aggregation, a round may begin anew after a reply was accepted. So the memory also holds the one before
its last round, from which the client repeats that round.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.core.trees import Tree, branch, flatten, leaf
from quorate.federated import InMemoryReply, Request
from quorate.federated.algorithms import Algorithm, Averaging
from quorate.federated.protected_updates import ATTEMPT, TERMS

Handle = Callable[[Tree, Request], tuple[Tree, InMemoryReply]]
_ROUND, _EARLIER = "round", "earlier"


def with_last_round(algorithm: Algorithm, log: Callable[[str], None]) -> Callable[[Handle], Handle]:
    """Return a decorator of a client's function, see `ClientRuntime`, that notices repeated rounds.

    Args:
        algorithm: the client's.
        log: is called with a line of text when the client repeats rounds.
    """

    def noticing(handle: Handle, memory: Tree, request: Request) -> tuple[Tree, InMemoryReply]:
        known, last = _split(memory)
        if request.kind != "train":
            return memory, handle(known, request)[1]
        if request.round == last and request.numbers.get(ATTEMPT) and _EARLIER in memory:
            known, last = _split(branch(memory, _EARLIER))
        if request.round <= last and not request.numbers.get(ATTEMPT):
            known = _before(known, algorithm, request.round, last)
            log(f"the server continues from a backup: this client repeats the rounds {request.round + 1} to {last + 1}")
        after, reply = handle(known, request)
        if not flatten(after):
            return after, reply
        earlier: Tree = {_EARLIER: {**known, _ROUND: torch.tensor(last)}} if TERMS in request.numbers else {}
        return {**after, **earlier, _ROUND: torch.tensor(request.round)}, reply

    return lambda handle: partial(noticing, handle)


def _split(memory: Tree) -> tuple[Tree, int]:
    """Return what a client's function knows of a memory, and the last round that it includes; -1 if there is none."""
    known = {name: each for name, each in memory.items() if name not in (_ROUND, _EARLIER)}
    return known, int(leaf(memory, _ROUND)) if _ROUND in memory else -1


def _before(memory: Tree, algorithm: Algorithm, round: int, last: int) -> Tree:
    """Return a memory with which earlier rounds can be repeated.

    Raises:
        RunError: if the algorithm can't do it.
    """
    if branch(memory, "algorithm") and getattr(type(algorithm), "personal", None) is Averaging.personal:
        raise RunError(
            f"the server continues from a backup, at round {round + 1}, but this client has trained up to round"
            f" {last + 1}: `{registry.name_of(algorithm)}` needs both at the same round",
            "restore the clients' folders of the same time, or begin a new run",
        ) from LookupError("no later request can succeed")
    return {name: each for name, each in memory.items() if name != "codec"}
