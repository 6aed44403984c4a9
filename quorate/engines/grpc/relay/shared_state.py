"""Broadcasts the ranks' shared state when a run is resumed; only rank 0 has it on disk."""

from __future__ import annotations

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
        packed = torch.frombuffer(bytearray(save(flatten(shared))), dtype=torch.uint8)
        messages = (torch.tensor([len(packed)]), packed)
        sending = [node.send(other, (each,), _TAG) for other in range(1, node.size) for each in messages]
        for sent in sending:
            with suppress(Departed):
                await sent
        return shared
    length = int((await node.recv(0, (torch.zeros(1, dtype=torch.int64),), _TAG))[1][0])
    if not 0 <= length <= _MOST_BYTES:
        raise RunError(f"rank 0 announces {length} bytes of shared state, over {_MOST_BYTES}")
    _, (content,) = await node.recv(0, (torch.empty(length, dtype=torch.uint8, device="meta"),), _TAG)
    try:
        return nest(load(content.numpy().tobytes()))
    except SafetensorError as error:
        raise RunError(f"rank 0 has sent a shared state that can't be read: {error}") from error
