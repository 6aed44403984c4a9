"""Finds the machines of a process group, each of whose processes together are one worker."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

from quorate.engines.processes.machine_node import MachineNode, Machines, describe_machine, group_by_machine
from quorate.exchange.exchange import Weights
from quorate.loops.node.replicas import Replicas


def find_machines(everyone: Replicas) -> Machines:
    """Return the ranks of each machine; all processes must call this."""
    own = zlib.crc32(describe_machine(everyone.node).encode())
    return group_by_machine([each for (each,) in everyone.gather_numbers([own])])


def describe_machines(machines: Machines) -> str:
    """Return what a script is told of its nodes."""
    sizes = [len(each) for each in machines]
    counts = str(sizes[0]) if len(set(sizes)) == 1 else f"{', '.join(map(str, sizes[:-1]))} and {sizes[-1]}"
    return (
        f"{len(machines)} nodes of {counts} processes; those of a node average their work in every step, and send one"
        " copy of it to the other nodes"
    )


def find_share_within(node: MachineNode, weights: Weights) -> Sequence[float]:
    """Return the weights of this machine's processes in its mean, given those of all processes."""
    own = [1.0 if weights is None else weights[rank] for rank in node.machines[node.rank]]
    if not any(own):
        return [1 / len(own)] * len(own)
    return [each / sum(own) for each in own]
