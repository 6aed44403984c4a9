"""Sends state between ranks when a run is resumed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save

from quorate.core.errors import RunError
from quorate.core.node import Departed, Node
from quorate.core.trees import Tree, flatten, nest

_TAG = (1 << 20) + 4
_MOST_BYTES = 1 << 36  # that a rank accepts


async def broadcast_shared_state(node: Node, shared: Tree) -> Tree:
    """Broadcast rank 0's shared state, and return it on all ranks.

    Args:
        shared: the state to broadcast on rank 0; ignored on other ranks.

    Raises:
        RunError: if rank 0 sends something else.
    """
    if node.rank == 0:
        await _send_state(node, shared, range(1, node.size))
        return shared
    return await _receive_state(node, 0)


async def _send_state(node: Node, state: Tree, ranks: Sequence[int]) -> None:
    packed = torch.frombuffer(bytearray(save(flatten(state))), dtype=torch.uint8)
    messages = (torch.tensor([len(packed)]), packed)
    sending = [node.send(other, (each,), _TAG) for other in ranks for each in messages]
    for sent in sending:
        with suppress(Departed):
            await sent


async def _receive_state(node: Node, source: int) -> Tree:
    length = int((await node.recv(source, (torch.zeros(1, dtype=torch.int64),), _TAG))[1][0])
    if not 0 <= length <= _MOST_BYTES:
        raise RunError(f"rank {source} announces {length} bytes of shared state, over {_MOST_BYTES}")
    _, (content,) = await node.recv(source, (torch.empty(length, dtype=torch.uint8, device="meta"),), _TAG)
    try:
        return nest(load(content.numpy().tobytes()))
    except SafetensorError as error:
        raise RunError(f"rank {source} has sent a shared state that can't be read: {error}") from error
