"""The layout of a model's parameters in one flat tensor of shape (d,).

Buffers that training changes, such as the running statistics of batch normalisation, come last, and are averaged
wherever parameters or gradients are. In a gradient, their entries hold the old value minus the new one, which
optimizers subtract unscaled. Integer and boolean buffers are stored as floats, and rounded when copied back to the
module.

A permanently frozen parameter is left out, unless the forward pass changes it: then it counts as a buffer. A parameter
that is unfrozen at a later step is included from the start, so that codecs and aggregators see the same shapes in all
steps; until then, its gradient entries are 0.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import MappingProxyType
from typing import NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class Layout:
    """Names, shapes and offsets of a model's parameters in a flat tensor, in the order of `named_parameters`.

    Args:
        places: (name, shape, offset) per parameter.
        numel: d, the number of entries of the flat tensor.
        dtype: the dtype shared by all parameters.
        buffers: the number of trailing entries that are buffers.
        module: the module that was laid out; None for a slice of a layout.
        first_steps: (name, first step in which it is trained) for each parameter that starts frozen.
        frozen: names of the parameters that are frozen in this layout's step; None if the layout is not tied to a step.
            See `at`.
        often_unused: names of parameters whose all-zero gradient counts as missing, because the run's messages don't
            mark missing gradients; see `quorate.core.missing_gradients`.
        rate_changes: offsets of the parameters whose learning rate is far from that of those before them. Streamed
            changes are divided there, since a quantiser would round the smaller ones in a common block to 0.
    """

    places: tuple[tuple[str, torch.Size, int], ...]
    numel: int
    dtype: torch.dtype
    buffers: int = 0
    module: nn.Module | None = field(default=None, repr=False, compare=False)
    first_steps: tuple[tuple[str, int], ...] = ()
    frozen: frozenset[str] | None = None
    often_unused: frozenset[str] = frozenset()
    rate_changes: tuple[int, ...] = field(default=(), repr=False)

    @classmethod
    def from_module(
        cls, module: nn.Module, buffers: Collection[str] = (), first_steps: Mapping[str, int] | None = None
    ) -> Layout:
        """Build the layout of a module's trainable parameters; a tied parameter appears once.

        Args:
            buffers: names of the buffers that training changes.
            first_steps: the first training step of each parameter that is unfrozen later, by name.

        Raises:
            RecipeError: if there is no trainable parameter, or the parameters differ in dtype.
        """
        places, offset, dtypes, later = [], 0, set(), first_steps or {}
        for name, parameter in module.named_parameters():
            if parameter.requires_grad or name in later:
                places.append((name, parameter.shape, offset))
                dtypes.add(parameter.dtype)
                offset += parameter.numel()
        if not places:
            raise RecipeError("the model has no trainable parameter")
        if len(dtypes) > 1:
            raise RecipeError(
                f"the model's parameters must have one dtype, but have {', '.join(sorted(map(str, dtypes)))}",
                "keep complex parameters as `torch.view_as_real(weight)`, and call `torch.view_as_complex` in `forward`"
                if any(each.is_complex for each in dtypes)
                else "convert the model, e.g. by `model.float()`",
            )
        layout = cls(tuple(places), offset, dtypes.pop(), module=module, first_steps=tuple(later.items()))
        return layout.with_buffers(module, buffers)

    def with_buffers(self, module: nn.Module, names: Collection[str]) -> Layout:
        """Return the layout with the named buffers or frozen parameters of the module appended."""
        places, offset = list(self.places), self.numel
        trained = {name for name, _, _ in places}
        for name, buffer in (*module.named_buffers(), *module.named_parameters()):
            if name in names and name not in trained:
                places.append((name, buffer.shape, offset))
                offset += buffer.numel()
        return replace(self, places=tuple(places), numel=offset, buffers=offset - self.numel)

    @cached_property
    def parameters(self) -> Layout:
        """The layout of the entries that are trained, without buffers."""
        if not self.buffers:
            return self
        end = self.numel - self.buffers
        return replace(self, places=tuple(place for place in self.places if place[2] < end), numel=end, buffers=0)

    @cached_property
    def entries(self) -> dict[str, slice]:
        """The slice of the flat tensor for each non-empty parameter, by name; without buffers."""
        places = self.parameters.places
        return {name: slice(offset, offset + shape.numel()) for name, shape, offset in places if shape.numel()}

    def first_entries(self, device: torch.device) -> Tensor:
        """Return the position of the first entry of each parameter in `entries`."""
        if device not in self._first_entries:
            self._first_entries[device] = torch.tensor([each.start for each in self.entries.values()], device=device)
        return self._first_entries[device]

    @cached_property
    def _first_entries(self) -> dict[torch.device, Tensor]:
        """Return the per-device cache of the parameters' start offsets, which `first_entries` fills."""
        return {}

    def at(self, step: int) -> Layout:
        """Return the layout for a step (counted from 0), with `frozen` set to the parameters frozen in that step."""
        if not self.first_steps:
            return self
        frozen = frozenset(name for name, first in self.first_steps if step < first)
        if frozen not in self._by_frozen:
            self._by_frozen[frozen] = replace(self, frozen=frozen)
        return self._by_frozen[frozen]

    @cached_property
    def _by_frozen(self) -> dict[frozenset[str], Layout]:
        """Return the cache of derived layouts, keyed by the set of frozen parameter names."""
        return {}

    @cached_property
    def frozen_entries(self) -> tuple[slice, ...]:
        """The entries of the parameters that are frozen in this layout's step."""
        frozen = self.frozen or ()
        return tuple(slice(offset, offset + shape.numel()) for name, shape, offset in self.places if name in frozen)

    def between(self, start: int, stop: int) -> Layout:
        """Return the layout of the slice `start:stop` of the flat tensor.

        A parameter that lies only partly in the slice gets the flat shape (n,) of that part, and the name "name[a:b]".
        """
        places, first_steps, later, unused = [], [], dict(self.first_steps), set[str]()
        for whole, shape, offset in self.places:
            first, last, name = max(start, offset), min(stop, offset + shape.numel()), whole
            if first >= last:
                continue
            if last - first < shape.numel():
                name, shape = f"{name}[{first - offset}:{last - offset}]", torch.Size([last - first])
            places.append((name, shape, first - start))
            if whole in later:
                first_steps.append((name, later[whole]))
            if whole in self.often_unused:
                unused.add(name)
        buffers = max(0, stop - max(start, self.numel - self.buffers))
        return Layout(
            tuple(places),
            stop - start,
            self.dtype,
            buffers,
            first_steps=tuple(first_steps),
            often_unused=frozenset(unused),
        )

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return views of a flat tensor (d,), by parameter name, in the parameters' shapes."""
        parts = flat.split(self._sizes)
        return {name: part.view(shape) for (name, shape, _), part in zip(self.places, parts, strict=True)}

    def buffer_views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return views of the buffers in a flat tensor (d,) by name; see `views`."""
        if not self.buffers:
            return {}
        held = [place for place in self.places if place[2] >= self.numel - self.buffers]
        parts = flat[-self.buffers :].split([shape.numel() for _, shape, _ in held])
        return {name: part.view(shape) for (name, shape, _), part in zip(held, parts, strict=True)}

    @cached_property
    def _sizes(self) -> list[int]:
        """Return the number of elements of each parameter, in layout order."""
        return [shape.numel() for _, shape, _ in self.places]

    def flatten(self, module: nn.Module) -> Tensor:
        """Copy a module's parameters into a new flat tensor (d,)."""
        named: dict[str, Tensor] = {**dict(module.named_buffers()), **dict(module.named_parameters())}
        return torch.cat([named[name].detach().reshape(-1).to(self.dtype) for name, _, _ in self.places])

    def adopt(self, module: nn.Module, flat: Tensor) -> None:
        """Make a module's parameters views of a flat tensor (d,), so that both share their memory; copy its buffers."""
        named: dict[str, Tensor] = {**dict(module.named_buffers()), **dict(module.named_parameters())}
        buffers = self.buffer_views(flat)
        for name, view in self.views(flat).items():
            if name in buffers or not isinstance(named[name], nn.Parameter):
                copy_to_buffer(named[name], view)
            else:
                named[name].data = view


def copy_to_buffer(buffer: Tensor, value: Tensor) -> None:
    """Copy a value from a flat tensor to a module's buffer, rounding it for integer and boolean buffers."""
    buffer.copy_(value if buffer.is_floating_point() else value.round())


class PartOfModel(NamedTuple):
    """The parameters of a model that one worker holds, at the end of a run.

    Args:
        layout: the layout of this worker's parameters.
        parameters: the flat parameters, of shape (k,).
        untrained: the other entries of these layers' state dict, by name; see `Training.untrained_state`.
        entries: (dimension, index ranges, full length of the dimension) for each tensor that is a shard of a larger
            one.
    """

    layout: Layout
    parameters: Tensor
    untrained: Mapping[str, Tensor]
    entries: Mapping[str, tuple[int, tuple[tuple[int, int], ...], int]] = MappingProxyType({})
