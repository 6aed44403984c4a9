"""A `Trainer` with FSDP2 shards its model and divides its batches within each node, as if that node were alone."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch.distributed as dist
from accelerate.data_loader import prepare_data_loader
from torch.distributed import fsdp
from torch.distributed.device_mesh import DeviceMesh

from quorate.loops.group.machine_mesh import list_machines, make_machine_mesh
from quorate.loops.script.hooks import replace_attributes


class TrainerShards:
    """The processes that hold one copy of a trainer's model; all must create this.

    Args:
        has_server: Whether the trainer's processes are one worker of a federation.
    """

    def __init__(self, trainer: Any, has_server: bool) -> None:
        device = trainer.args.device
        machines = [range(dist.get_world_size())] if has_server else list_machines(device)
        self.ranks = next(each for each in machines if dist.get_rank() in each)
        self.is_alone = len(machines) == 1 and not has_server
        """Whether there is no other node, so that the trainer runs as it is."""
        if len(machines) > 1:
            mesh = make_machine_mesh(device, machines, ("shard",))
            trainer.accelerator.prepare = partial(_prepare_within, mesh, trainer.accelerator.prepare)

    def divide(self, loader: Any) -> Any:
        """Return a plain loader with this process's part of each of its node's batches."""
        rank = self.ranks.index(dist.get_rank())
        return prepare_data_loader(loader, num_processes=len(self.ranks), process_index=rank).base_dataloader


def _prepare_within(mesh: DeviceMesh, prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call Accelerate's `prepare`, which has no setting for a mesh that leaves the nodes apart."""
    fully_shard: Any = fsdp.fully_shard

    def shard_within(module: Any, **options: Any) -> Any:
        return fully_shard(module, **options | {"mesh": mesh})

    with replace_attributes(fsdp, fully_shard=shard_within):
        return prepare(*args, **kwargs)
