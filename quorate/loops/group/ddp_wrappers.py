"""Keeps the `DistributedDataParallel` wrappers of a model from communicating, until a loop ends."""

from __future__ import annotations

from contextlib import ExitStack

from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from quorate.loops.group.outside_state import BufferSync
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.group.uneven_inputs import UnevenInputs
from quorate.loops.script.wrappers import find_ddp_wrappers, silence_ddp
from quorate.loops.step.watched import WatchedScript


class SilentWrappers:
    """Silences those that exist, and those that the script makes or calls later; closing `stack` undoes that."""

    def __init__(
        self,
        script: WatchedScript,
        model: ReplicatedModel,
        buffers: BufferSync,
        uneven: UnevenInputs,
        stands_for_ddp: bool,
        stack: ExitStack,
    ) -> None:
        self._model = model
        self._buffers = buffers
        self._uneven = uneven
        self._stands_for_ddp = stands_for_ddp
        self._cleanup = stack.enter_context(ExitStack())
        for wrapper in find_ddp_wrappers(model.module):
            self._disable_ddp_sync(wrapper)
        stack.enter_context(register_module_module_registration_hook(self._notice_new_wrapper))
        script.first_batch.on_ddp = self._disable_ddp_sync

    def _disable_ddp_sync(self, wrapper: DistributedDataParallel) -> None:
        """Keep a `DistributedDataParallel` wrapper from communicating until the loop ends."""
        if wrapper not in self._uneven.wrappers:
            self._cleanup.enter_context(silence_ddp(wrapper, self._before_ddp_forward))
            self._uneven.add_wrapper(wrapper)
            self._read_ddp_options(wrapper)

    def _notice_new_wrapper(self, parent: nn.Module, _: str, child: nn.Module | None) -> None:
        """Silence a `DistributedDataParallel` that is being constructed around the model or a part of it."""
        if isinstance(parent, DistributedDataParallel) and child is not None:
            own = {id(each) for each in self._model.module.parameters()}
            if any(id(each) in own for each in child.parameters()):
                self._disable_ddp_sync(parent)

    def _read_ddp_options(self, wrapper: DistributedDataParallel) -> None:
        """Leave buffers local if the program stands for DDP, and the wrapper would not broadcast them."""
        local = self._model.outside.with_local_buffers
        broadcasts = getattr(wrapper, "forward_sync_buffers", getattr(wrapper, "broadcast_buffers", True))
        if not broadcasts and self._stands_for_ddp and wrapper not in local:
            local.update(wrapper.modules())

    def _before_ddp_forward(self, wrapper: DistributedDataParallel) -> None:
        self._read_ddp_options(wrapper)
        self._uneven.before_forward(wrapper)
        self._buffers.before_ddp_forward(wrapper)
