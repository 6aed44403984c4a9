"""Build the model that a program would return after a step, from its workers' committed state; see `with_ending`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.trees import Tree, leaf, map_tree
from quorate.exchange.exchange import Exchange
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


async def mean_of_replicas(
    node: Node, training: Training, exchange: Exchange, step: int, shared: Tree, own: Tree
) -> Tensor:
    """Return the mean (d,) of all workers' committed `parameters`."""
    parameters = leaf(own, "parameters")
    mean = await node.all_reduce(widen(parameters) / node.size)
    return training.with_frozen(mean.to(parameters), step - 1)


async def model_after_step(
    ending: Callable[..., Coroutine[Any, Any, Any]],
    node: Node,
    training: PreparedTask,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
) -> Any:
    """Return the model that a program would return if it ended after a step, without modifying the workers' state.

    If all workers hold the same `parameters`, as just after averaging, only digests are exchanged.
    """
    if "parameters" in own:
        held = leaf(own, "parameters")
        digest = sha256(held.cpu().contiguous().view(torch.uint8).numpy().data).digest()[:7]
        mine = torch.tensor([int.from_bytes(digest, "big")], device=held.device)
        if len({int(each) for (each,) in await node.all_gather((mine,))}) == 1:
            return held
    copies = (map_tree(Tensor.clone, tree) for tree in (shared, {**own, "optimizer": {}}))
    return await ending(node, training, exchange, step, *copies)
