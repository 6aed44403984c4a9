"""Models defined as an ordered sequence of units, so that a worker can build only the units that it needs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.global_generators import preserve_rng_state
from quorate.core.model_draws import seed_others
from quorate.core.prng import Rand


@dataclass(frozen=True)
class Units:
    """Builders of a model's units, each of which takes the previous unit's output. Calling it builds the whole model.

    The initial parameters of a unit follow from torch's seed and the unit's name, not from the units built before.

    Args:
        builders: the function that builds each unit, by unit name, in the model's order. A name may have dots, as in a
            state dict.
        tied: parameters tied to those of an earlier unit, with names as in a state dict, e.g. {"head.weight":
            "embedding.weight"}.
    """

    builders: Mapping[str, Callable[[], nn.Module]]
    tied: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Check that the model has at least one unit."""
        if not self.builders:
            raise RecipeError("a model needs at least one unit", 'Units({"0": lambda: nn.Linear(64, 10)})')

    def __call__(self) -> nn.Module:
        """Build the whole model."""
        model = build_chain(self.build(self.builders))
        for alias, original in self.tied.items():
            tie(model, alias, original)
        return model

    def build(self, names: Collection[str]) -> dict[str, nn.Module]:
        """Build the named units, each with its own seed, without tying their parameters."""
        seed, found = Rand(torch.initial_seed()), dict[str, nn.Module]()
        with preserve_rng_state("cpu"):
            for name in names:
                own = seed.fold("unit", name).seed
                torch.default_generator.manual_seed(own)
                with seed_others(own):
                    found[name] = self.builders[name]()
        return found


class Chain(nn.Module):
    """Modules that are applied in order, each under its own name."""

    def __init__(self, order: Collection[str]) -> None:
        """Create an empty container that will apply its submodules in the given order of names."""
        super().__init__()
        self.order = tuple(order)

    def forward(self, x: object) -> object:
        """Apply all units."""
        for name in self.order:
            x = self.get_submodule(name)(x)
        return x


class FoundUnits(Protocol):
    """The units found in a model that is not a plain sequence of layers; they keep the model's parameter names."""

    @property
    def names(self) -> Sequence[str]:
        """The names of the units, in their order."""

    def unit(self, model: nn.Module, name: str) -> nn.Module:
        """Return the named unit as a module that shares its layers with `model`, the whole model or a `part`."""

    def part(self, model: nn.Module, names: Collection[str]) -> Chain:
        """Return the layers and parameters that some units use."""


def build_chain(units: Mapping[str, nn.Module]) -> Chain:
    """Return a `Chain` that holds the units under their names, which may have dots, and applies them in order."""
    chain = Chain(units)
    for name, unit in units.items():
        *path, last = name.split(".")
        place: nn.Module = chain
        for part in path:
            if not hasattr(place, part):
                place.add_module(part, nn.Module())
            place = place.get_submodule(part)
        place.add_module(last, unit)
    return chain


def tie(model: nn.Module, alias: str, original: str) -> None:
    """Tie two parameters: make the model's parameter `alias` the same object as `original`.

    Raises:
        RecipeError: if there is no such parameter, or they differ in shape.
    """
    found = dict(model.named_parameters(remove_duplicate=False))
    for name in (alias, original):
        if name not in found:
            raise RecipeError(f"tied parameters: the model has no `{name}`", f"one of {', '.join(sorted(found)[:8])}")
    if found[alias].shape != found[original].shape:
        shapes = f"{tuple(found[alias].shape)} and {tuple(found[original].shape)}"
        raise RecipeError(f"tied parameters: `{alias}` and `{original}` have shapes {shapes}")
    path, _, last = alias.rpartition(".")
    setattr(model.get_submodule(path), last, found[original])
