"""Finds the processes over which FSDP2 shards a model, and those that hold the same shard."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.core.library_versions import is_older
from quorate.engines.processes.node import ProcessNode
from quorate.loops.script.sharding import _list_sharded_modules, is_sharded, reshard

_HINT = (
    "shard within each node only: mesh = init_device_mesh(device, (nodes, processes),"
    ' mesh_dim_names=("nodes", "shard")), then fully_shard(model, mesh=mesh["shard"])'
)
_UNEQUAL = "nodes of different sizes need `federation=`"


def _correct_gloo_average(model: nn.Module) -> None:
    """Make FSDP2 sum a site's gradients and then divide them. In torch 2.8, gloo's reduce-scatter takes AVG for SUM."""
    if is_older("torch", "2.13"):  # the first version that is known to average
        for module in _list_sharded_modules(model):
            module.set_force_sum_reduction_for_comms(True)


def find_mesh(model: nn.Module) -> Any:
    """Return the `DeviceMesh` over which FSDP2 shards a model; None for a whole model."""
    reshard(model)
    return next((each.device_mesh for each in model.parameters() if is_sharded(each)), None)  # type: ignore[attr-defined]


def require_fully_sharded(model: nn.Module) -> list[int]:
    """Return the ranks over which a model is sharded; [] if it is not.

    With an older torch, this also corrects the average of their gradients on CPUs.

    Raises:
        QuorateError: If the model is sharded only in part, or over different meshes.
    """
    if any(type(each).__name__ == "FullyShardedDataParallel" for each in model.modules()):
        raise QuorateError("the model uses `FullyShardedDataParallel` (FSDP1), which is not supported", _HINT)
    reshard(model)  # after a forward pass, the model shows whole copies of its parameters
    sharded: list[Any] = [each for each in model.parameters() if is_sharded(each)]
    if not sharded:
        return []
    site: list[int] = sharded[0].device_mesh.mesh.flatten().tolist()
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not is_sharded(parameter):
            raise QuorateError(
                f"the model is sharded, but its parameter `{name}` is not",
                "call `fully_shard` on the whole model, too, after its blocks",
            )
    if any(each.device_mesh.mesh.flatten().tolist() != site for each in sharded):
        raise QuorateError("the parameters are sharded over different device meshes", _HINT)
    if sharded[0].device_mesh.device_type == "cpu":
        _correct_gloo_average(model)
    return site


def find_replicas(model: nn.Module, node: ProcessNode) -> list[int]:
    """Return the ranks that hold the same part of a model as this process; all must call this.

    Raises:
        QuorateError: If the model is sharded over all processes, only in part, or differently at the sites.
    """
    site = require_fully_sharded(model)
    if not site:
        return list(range(node.size))
    if len(site) == node.size:
        raise QuorateError(
            f"the model's device mesh has all {node.size} processes, so FSDP2 itself synchronises them in every step",
            _HINT,
        )
    own = torch.tensor([site.index(node.rank), len(site)], device="cpu")  # on a GPU, it would cost a communicator
    places = [each.tolist() for (each,) in node.all_gather((own,)).wait()]
    if len({size for _, size in places}) > 1:
        raise QuorateError("the nodes shard the model over different numbers of processes", f"{_HINT}; {_UNEQUAL}")
    return [rank for rank, place in enumerate(places) if place == own.tolist()]
