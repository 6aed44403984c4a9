"""Partial personalisation: some layers stay on each client, only the others are shared through the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError, suggestion
from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.federated.algorithms import Averaging, Combined
from quorate.federated.local import Local, LocalSettings

Places = tuple[slice, ...]
_NORMALIZATIONS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.SyncBatchNorm,
    nn.InstanceNorm1d,
    nn.InstanceNorm2d,
    nn.InstanceNorm3d,
    nn.GroupNorm,
)


@dataclass(frozen=True)
class PersonalLayers(Averaging):
    """Broadcast the shared layers, and average their updates.

    Args:
        personal_layers: prefixes of the names of parameters that stay on the client, e.g. ["2"] for "2.weight" and
            "2.bias"; None: the last trained layer that the model declares, apart from batch, instance and group
            normalisation. A tied parameter belongs to the first layer that has it.

    Raises:
        RecipeError: if `personal_layers` is empty.
    """

    personal_layers: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        """Reject an empty list of personal layers."""
        if self.personal_layers is not None and not self.personal_layers:
            raise RecipeError(
                "`personal_layers` is empty, so that all layers are shared", 'name = "fed_avg" in [algorithm]'
            )

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Reject layer names that the model does not have, and a model without shared layers."""
        if layout is not None:
            self.places(layout)

    def _list_personal(self, layout: Layout) -> tuple[str, ...]:
        """Return the prefixes of the personal parameters' names."""
        return self.personal_layers or (_find_last_layer(layout),)

    def places(self, layout: Layout) -> tuple[Places, Places]:
        """Return the slices of the flat parameter vector (d,) that are shared, and the slices that are personal.

        Raises:
            RecipeError: if no parameter has such a name, or none would be shared.
        """
        names = [name.removeprefix("model.") for name, _, _ in layout.places]
        wanted = self._list_personal(layout)
        for prefix in wanted:
            if not any(_has_prefix(name, prefix) for name in names):
                prefixes = {name.rsplit(".", cut)[0] for name in names for cut in range(name.count(".") + 1)}
                raise RecipeError(f"`personal_layers`: the model has no `{prefix}`", suggestion(prefix, prefixes))
        shared = list[slice]()
        personal = list[slice]()
        for name, (_, shape, offset) in zip(names, layout.places, strict=True):
            mine = personal if any(_has_prefix(name, prefix) for prefix in wanted) else shared
            if mine and mine[-1].stop == offset:
                mine[-1] = slice(mine[-1].start, offset + shape.numel())
            else:
                mine.append(slice(offset, offset + shape.numel()))
        if not shared:
            raise RecipeError(
                f"`personal_layers` ({', '.join(wanted)}) are all layers of the model, so that none is shared",
                'name = "local_only" in [algorithm]',
            )
        return tuple(shared), tuple(personal)

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return the tensors that clients receive: only the parameters of the shared layers."""
        return {"shared": gather_slices(parameters, self.places(layout)[0])}

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Return the template of a client's upload: one `update` that covers only the shared layers."""
        return {"update": gather_slices(parameters, self.places(layout)[0])}

    def buffers(self, like: Tensor, layout: Layout) -> int:
        """Return how many elements of the shared layers are model buffers."""
        first = layout.numel - layout.buffers
        return sum(max(0, place.stop - max(place.start, first)) for place in self.places(layout)[0])

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Step by the mean update; the server's personal layers keep their initial values."""
        return scatter_slices(torch.zeros_like(parameters), self.places(layout)[0], combined.updates["update"]), state

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the server's shared layers with the client's personal ones."""
        if not memory:
            return parameters
        return scatter_slices(parameters.clone(), self.places(layout)[1], leaf(memory, "layers"))

    def start(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Tensor:
        """Return the parameters (d,) with which a client starts a round."""
        return self.personal(
            scatter_slices(local.initial.clone(), self.places(local.layout)[0], given["shared"]), memory, local.layout
        )


def _find_last_layer(layout: Layout) -> str:
    """Return the name of the default personal layer; models often declare normalisations after their classifier."""
    names = [name for name, _, _ in layout.parameters.places]
    names = [name for name in names if name.startswith("model.")] or names  # a loss may have parameters, too
    for name in reversed(names):
        if not _is_normalization(layout, name):
            return _find_layer(name)
    return _find_layer(names[-1])


def _is_normalization(layout: Layout, name: str) -> bool:
    """Return whether a parameter belongs to one of the `_NORMALIZATIONS`."""
    if layout.module is None:
        return False
    return isinstance(layout.module.get_submodule(name.rpartition(".")[0]), _NORMALIZATIONS)


def _find_layer(name: str) -> str:
    """Return the name of a parameter's layer, or its own name if it belongs to the model itself."""
    name = name.removeprefix("model.")
    if ".parametrizations." in name:
        return name.partition(".parametrizations.")[0]
    return name.rpartition(".")[0] or name


def find_last_entry(layout: Layout) -> str:
    """Return the default personal layer before version 0.5: that of the layout's last entry, which may be a buffer."""
    name = layout.places[-1][0].removeprefix("model.")
    return name.rpartition(".")[0] or name


def gather_slices(parameters: Tensor, places: Places) -> Tensor:
    """Concatenate the given slices of a flat vector (d,) into a new tensor."""
    return torch.cat([parameters[place] for place in places])


def scatter_slices(parameters: Tensor, places: Places, values: Tensor) -> Tensor:
    """Write `values` into the given slices of a flat vector (d,) in place, and return the vector."""
    for place, part in zip(places, values.split([place.stop - place.start for place in places]), strict=True):
        parameters[place] = part
    return parameters


def _has_prefix(name: str, prefix: str) -> bool:
    """Return whether a dotted parameter name equals `prefix` or lies below it."""
    return name == prefix or name.startswith(f"{prefix}.")
