"""How the flat parts of a model become the `state_dict` that its script can load."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated

import torch
from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor, nn

from quorate.core.torch_internals import get_uncompiled_name
from quorate.network.frames import Count

_MOST_ALIASES = 1024


class Naming(BaseModel):
    """The entries of a `state_dict` besides the trained parameters and running statistics.

    Args:
        aliases: The names of tied tensors, each with the name under which it is sent.
        buffers: The name, dtype and shape of each other buffer, in the order of their bytes.
        integers: The running statistics that are counts.
        left_out: The number of entries that are never sent.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    aliases: Annotated[dict[str, str], Field(max_length=_MOST_ALIASES)] = {}
    buffers: tuple[tuple[str, str, tuple[Count, ...]], ...] = ()
    integers: tuple[str, ...] = ()
    left_out: Count = 0

    def complete(self, tensors: Mapping[str, Tensor], buffers: Tensor) -> dict[str, Tensor]:
        """Return a `state_dict`, given the parameters and statistics by name, and the bytes of the other buffers."""
        state = {name: each.round().long() if name in self.integers else each for name, each in tensors.items()}
        start = 0
        for name, dtype_name, shape in self.buffers:
            dtype = getattr(torch, dtype_name, None)
            if not isinstance(dtype, torch.dtype) or start + dtype.itemsize * math.prod(shape) > len(buffers):
                break  # a worker has described them wrongly
            stop = start + dtype.itemsize * math.prod(shape)
            state[name] = buffers[start:stop].clone().view(dtype).view(shape)
            start = stop
        return state | {alias: state[name].clone() for alias, name in self.aliases.items() if name in state}


def describe_naming(model: nn.Module, sent: Mapping[str, Tensor], buffers: Mapping[str, Tensor]) -> Naming:
    """Return the naming of a model, given its trained parameters and statistics, and its other buffers."""
    names = {id(each): name for name, each in (*buffers.items(), *sent.items())}
    aliases: dict[str, str] = {}
    left_out = 0
    for key, tensor in model.state_dict(keep_vars=True).items():
        name = get_uncompiled_name(key)
        if name in sent or name in buffers:
            continue
        if id(tensor) in names and len(aliases) < _MOST_ALIASES:
            aliases[name] = names[id(tensor)]
        else:
            left_out += 1
    return Naming(
        aliases=aliases,
        buffers=tuple(
            (name, str(each.dtype).removeprefix("torch."), tuple(each.shape)) for name, each in buffers.items()
        ),
        integers=tuple(name for name, each in sent.items() if not each.is_floating_point()),
        left_out=left_out,
    )
