"""Handles rounds that a client repeats because its server resumed from a backup older than the client's state.

The client's state (its memory) records the last round that it includes. If an earlier round is requested, codec
residuals are reset, and personal layers are kept. Other stateful algorithms, such as SCAFFOLD, need server and clients
at the same round: the client exits with an explanation.

With secure aggregation, a round may restart after a reply was accepted. So the state also contains the state from
before its last round, from which the client repeats that round.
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
    """Return a decorator for a client's request handler (see `ClientRuntime`) that detects repeated rounds.

    Args:
        algorithm: the client's federated algorithm.
        log: callback that receives a line of text when the client repeats rounds.
    """

    def handle_with_round_tracking(handle: Handle, memory: Tree, request: Request) -> tuple[Tree, InMemoryReply]:
        """Handle a request, and store the round in the client's new state.

        If the round is repeated, the client's state is rewound first.
        """
        known, last = _split_off_round(memory)
        if request.kind != "train":
            return memory, handle(known, request)[1]
        if request.round == last and request.numbers.get(ATTEMPT) and _EARLIER in memory:
            known, last = _split_off_round(branch(memory, _EARLIER))
        if request.round <= last and not request.numbers.get(ATTEMPT):
            known = _rewind_state(known, algorithm, request.round, last)
            log(
                f"the server has resumed from a backup: this client repeats the rounds {request.round + 1} to"
                f" {last + 1}"
            )
        after, reply = handle(known, request)
        if not flatten(after):
            return after, reply
        earlier: Tree = {_EARLIER: {**known, _ROUND: torch.tensor(last)}} if TERMS in request.numbers else {}
        return {**after, **earlier, _ROUND: torch.tensor(request.round)}, reply

    return lambda handle: partial(handle_with_round_tracking, handle)


def _split_off_round(memory: Tree) -> tuple[Tree, int]:
    """Return a client's state without the round bookkeeping, and the last round that it includes (-1 if none)."""
    known = {name: each for name, each in memory.items() if name not in (_ROUND, _EARLIER)}
    return known, int(leaf(memory, _ROUND)) if _ROUND in memory else -1


def _rewind_state(memory: Tree, algorithm: Algorithm, round: int, last: int) -> Tree:
    """Return the client's state without codec residuals, so that earlier rounds can be repeated.

    Raises:
        RunError: if the algorithm keeps client state that must be at the same round as the server.
    """
    if branch(memory, "algorithm") and getattr(type(algorithm), "personal", None) is Averaging.personal:
        raise RunError(
            f"the server continues from a backup, at round {round + 1}, but this client has trained up to round"
            f" {last + 1}: `{registry.component_name(algorithm)}` needs both at the same round",
            "restore the clients' folders from the same time as the backup, or begin a new run",
        )._declare_public(
            remedy="restore the clients' folders from the same time as the backup, or begin a new run"
        ) from LookupError("no later request can succeed")
    return {name: each for name, each in memory.items() if name != "codec"}
