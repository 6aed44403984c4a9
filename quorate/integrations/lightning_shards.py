"""A Lightning module that calls `fully_shard` in `configure_model`, as it would for `ModelParallelStrategy`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from lightning.pytorch.utilities.model_helpers import is_overridden

from quorate.integrations import lightning_internals as internals
from quorate.loops.group.machine_mesh import list_machines, make_machine_mesh
from quorate.loops.script.meshes import find_mesh

_DIMENSIONS = ("data_parallel", "tensor_parallel")


class ShardingStrategy(internals.WithShardedCheckpoints, DDPStrategy):  # type: ignore[misc]
    """`DDPStrategy`, but a sharded module has the set-up and the checkpoints of `ModelParallelStrategy`."""

    _divides_within_node = False

    @property
    def _mesh(self) -> Any:
        return None if self.model is None else find_mesh(self.model)

    @property
    def _shards(self) -> int:
        return 1 if self._mesh is None else int(self._mesh.size())

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The processes among which the next loader is divided."""
        if not self._divides_within_node:
            return dict(super().distributed_sampler_kwargs)
        return {"num_replicas": self._shards, "rank": self._mesh.get_local_rank()}

    def _get_kind(self) -> Any:
        return DDPStrategy if self._mesh is None else ModelParallelStrategy

    def _offer_mesh(self, has_server: bool) -> None:
        """Give the module a `device_mesh` of its node's processes, if it may shard itself; all must call this."""
        if not is_overridden("configure_model", self.lightning_module, LightningModule):
            return
        machines = [range(dist.get_world_size())] if has_server else list_machines(self.root_device)
        if len({len(each) for each in machines}) == 1:  # a module that shards nothing runs on any nodes
            internals.set_device_mesh(self.lightning_module, make_machine_mesh(self.root_device, machines, _DIMENSIONS))

    def setup(self, trainer: Any) -> None:
        """Move the model to its device, and create the optimizers."""
        if self._mesh is None:
            super().setup(trainer)
            return
        # `ModelParallelStrategy.setup` calls no method of its base class, so it works on this one.
        ModelParallelStrategy.setup(self, trainer)

    def setup_optimizers(self, trainer: Any) -> None:
        """Create the optimizers."""
        if self._mesh is not None:
            internals.drop_optimizers(self)
        super().setup_optimizers(trainer)

    @property
    def restore_checkpoint_after_setup(self) -> bool:
        """Whether a checkpoint is loaded into the model and its optimizers in place."""
        return self._mesh is not None

    @property
    def lightning_restore_optimizer(self) -> bool:
        """Whether the trainer loads the optimizers, and not `load_checkpoint`."""
        return self._mesh is None

    def lightning_module_state_dict(self) -> Any:
        """Return the model's state, or this process's shards of it."""
        return self._get_kind().lightning_module_state_dict(self)

    def optimizer_state(self, optimizer: Any) -> Any:
        """Return an optimizer's state, or this process's shards of it."""
        return self._get_kind().optimizer_state(self, optimizer)

    def save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Write a file, or a folder with the shards."""
        self._get_kind().save_checkpoint(self, *args, **kwargs)

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        """Read a checkpoint; shards are loaded in place."""
        return self._get_kind().load_checkpoint(self, *args, **kwargs)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        """Load the model, unless `load_checkpoint` has."""
        self._get_kind().load_model_state_dict(self, checkpoint, *args, **kwargs)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizers, unless `load_checkpoint` has."""
        self._get_kind().load_optimizer_state_dict(self, checkpoint)

    def teardown(self) -> None:
        """Release the devices; shards stay where they are."""
        self._get_kind().teardown(self)
