"""The device mesh with which a framework shards a model within each machine, and not over the links between them."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import get_default_timeout, set_group_timeout
from quorate.engines.processes.machine_node import Machines
from quorate.loops.group.joining import join_processes
from quorate.loops.node.machines import find_machines
from quorate.loops.node.replicas import Replicas


def list_machines(device: torch.device, timeout: float | None = None) -> Machines:
    """Return the ranks of each machine of the script's process group; all processes must call this."""
    with join_processes(device, device.type, timeout) as node:
        return find_machines(Replicas(node, device))


def make_machine_mesh(device: torch.device, machines: Machines, names: tuple[str, ...]) -> DeviceMesh:
    """Return the mesh of this machine's processes; all processes must call this.

    Args:
        names: Those of its dimensions, of which only the first one has several processes.

    Raises:
        QuorateError: If the machines have different numbers of processes.
    """
    if len({len(each) for each in machines}) > 1:
        raise QuorateError(
            f"the nodes have {', '.join(str(len(each)) for each in machines)} processes, but in a process group all"
            " must shard the model alike",
            "start equally many on each, or use `federation=`",
        )
    shape = (len(machines), dist.get_world_size() // len(machines), *(1 for _ in names[1:]))
    ranks = torch.tensor(machines, device="cpu").view(shape)
    mesh = DeviceMesh(device.type, ranks, mesh_dim_names=("nodes", *names))[names]
    # Without us, the framework would shard over the default group. A new group has torch's default timeout instead.
    for group in mesh.get_all_groups():
        set_group_timeout(group, get_default_timeout())
    return mesh
