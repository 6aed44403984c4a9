"""The places of a model's buffers and parameters."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.torch_internals import get_buffer_table, is_persistent
from quorate.loops.script.pieces import allocate, describe_type
from quorate.loops.script.sharding import get_local

STATISTICS = ("running_mean", "running_var")


def is_statistic(name: str, buffer: Tensor | None) -> bool:
    """Return whether a buffer is a running statistic, such as BatchNorm's."""
    has_name = name.rpartition(".")[2] in STATISTICS
    return has_name and buffer is not None and buffer.is_floating_point()


class Slot(NamedTuple):
    """The place of a buffer or parameter in its module, which may bind another tensor to it at any time."""

    module: nn.Module
    key: str

    @property
    def tensor(self) -> Tensor | None:
        """The tensor that is bound now."""
        return getattr(self.module, self.key, None)

    @property
    def is_buffer(self) -> bool:
        """Whether the slot is a buffer's."""
        return self.key in get_buffer_table(self.module)

    @property
    def is_resizable(self) -> bool:
        """Whether the slot may get another shape. A buffer outside the `state_dict` is a cache that fits its inputs."""
        return self.is_buffer and is_persistent(self.module, self.key)

    def make_writable(self, description: Any, device: torch.device) -> Tensor:
        """Return the slot's local tensor, after binding a new one unless it can be written and has this type."""
        tensor = self.tensor
        if tensor is None:
            tensor = allocate(description, device)
        elif describe_type(get_local(tensor)) != description:
            tensor = allocate(description, tensor.device)
        elif self.is_buffer and (tensor.is_inference() or 0 in tensor.stride()):
            tensor = tensor.clone(memory_format=torch.contiguous_format)
        if tensor is not self.tensor:
            setattr(self.module, self.key, tensor)
        return get_local(tensor)
