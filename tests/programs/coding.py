"""Codecs that each program is tested with, and one with a collective of its own."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import leaf
from quorate.exchange.codecs import Plain, State
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.collectives import Collective
from quorate.exchange.exchange import Exchange

REMEMBER = {
    "plain": ErrorFeedback(TopK(0.2)),
    "momentum": ErrorFeedback(TopK(0.2), momentum=0.5),
    "warm_up": ErrorFeedback(TopK(0.1), warm_up=4),
}
"""Error feedback of every kind; messages of the last differ in length."""

CODED = {
    (program, kind): Exchange(codec)
    for program in ("synchronous_sgd", "local_sgd", "diloco", "parameter_server", "downpour")
    for kind, codec in REMEMBER.items()
}
CODED |= {(program, "plain"): Exchange(TopK(0.2)) for program in ("gossip", "easgd")}
CODED |= {("streaming_sgd", kind): Exchange(REMEMBER[kind]) for kind in ("plain", "warm_up")}


@dataclass(frozen=True)
class Together(Plain):
    """Sum half of the entries of all updates, and the others in the next synchronisation."""

    def init(self, like: Tensor) -> State:
        return {"rest": like.new_zeros(len(like))}

    encode, decode = Identity.encode, Identity.decode

    async def meet(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, collective: Collective
    ) -> tuple[Tensor, State]:
        whole = leaf(state, "rest") + update
        rest = whole.clone()
        rest[at.step % 2 :: 2] = 0
        first = await collective(node, whole - rest, share)
        return await collective(node, first.clone(), 1 / node.size), {"rest": rest}
