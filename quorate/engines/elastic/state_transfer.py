"""State transfer at the start of a membership epoch: members that are behind copy the newest committed state.

A state travels over the new process group as safetensors, which can be read without executing code. Its size is checked
before memory is allocated.
"""

from __future__ import annotations

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.state_names import new_worker_state
from quorate.core.trees import Tree, branch, flatten, nest
from quorate.engines.elastic.node import CommittedState, ElasticNode, StateVersion

_ROW = 4  # the version's number, stamp and step, and the position; a clock in microseconds follows


def synchronize_state(node: ElasticNode, max_bytes: int) -> CommittedState:
    """Return the newest state of all members; every member calls this first in an epoch.

    A member that is not behind keeps its own state. One that is copies another's, without the codec's residual, which
    remains with its owner.

    Args:
        max_bytes: the largest state that is accepted from another member.

    Raises:
        EpochEnded: if a member fails meanwhile.
        RunError: if another member sends an invalid state.
    """
    mine = node.committed
    row = torch.tensor([*mine.version, mine.position, round(node.now() * 1e6)])
    gathered = [tuple(row.tolist()) for (row,) in node.all_gather((row,)).wait()]
    node.set_clock(max(row[_ROW] for row in gathered) / 1e6)
    rows = [row[:_ROW] for row in gathered]
    newest = max(rows)
    if any(entry < 0 for entry in newest):
        raise RunError(f"a member reports an invalid state: {newest[2]} steps with {newest[3]} samples")
    sources = [rank for rank, row in enumerate(rows) if row == newest]
    behind = [rank for rank, row in enumerate(rows) if row != newest]
    if newest[2] == 0:
        return mine
    for number, rank in enumerate(behind):
        source = sources[number % len(sources)]
        if node.rank == source:
            _send_state(node, rank, mine)
        elif node.rank == rank:
            return _receive_state(node, source, StateVersion(*newest[:3]), newest[3], max_bytes)
    return mine


def _send_state(node: ElasticNode, rank: int, state: CommittedState) -> None:
    """Send a committed state to a rank as safetensors bytes, preceded by their length."""
    packed = torch.frombuffer(bytearray(save(flatten({"shared": state.shared, "own": state.own}))), dtype=torch.uint8)
    node.send(rank, (torch.tensor([len(packed)]),)).wait()
    node.send(rank, (packed,)).wait()


def _receive_state(
    node: ElasticNode, source: int, version: StateVersion, position: int, max_bytes: int
) -> CommittedState:
    """Receive a committed state of at most `max_bytes` from a rank, and adapt its own part to this newcomer."""
    _, (length,) = node.recv(source, (torch.empty(1, dtype=torch.int64),)).wait()
    if not 0 < int(length) <= max_bytes:
        raise RunError(f"rank {source} announces a state of {int(length)} bytes, which should be 1 to {max_bytes}")
    _, (packed,) = node.recv(source, (torch.empty(int(length), dtype=torch.uint8),)).wait()
    shared, own = unpack_state(packed, source)
    return CommittedState(version, position, shared, new_worker_state(own))


def unpack_state(packed: Tensor, source: int) -> tuple[Tree, Tree]:
    """Deserialize the safetensors bytes that rank `source` has sent into the shared state and the per-worker state.

    Raises:
        RunError: if it is invalid.
    """
    try:
        tree = nest(load(packed.numpy().tobytes()))
        return branch(tree, "shared"), branch(tree, "own")
    except (SafetensorError, ValueError, TypeError, AttributeError) as error:
        raise RunError(f"rank {source} sent an invalid state: {type(error).__name__}: {error}") from error
