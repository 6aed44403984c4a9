"""Tensor parallelism: which layers of a model are sharded among workers, and the shard that one worker holds.

Each part of a pipeline is split into segments. In a segment, either each worker computes a partial sum of the output,
or all workers compute the same. See `quorate.tasks.tensor_parallel`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.layout import Layout
from quorate.tasks.tensor_parallel import Divisible, Entries, Share, keep_inputs, keep_outputs, shard_entries
from quorate.tasks.tensor_parallel.layers import DropoutOfShare, OutputsOfLinear, RowsOfEmbedding
from quorate.tasks.units import Chain, Units, build_chain, tie
from quorate.training.gradient import Gradient, describe_exception
from quorate.training.splitting.divided_training import DividedTraining

Rule = Callable[[Any, Share], nn.Module]
"""A sharding rule: a function that returns a worker's shard of a unit, and may modify the unit."""

_ELEMENTWISE = (
    *(nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.Softsign),
    *(nn.Tanh, nn.Sigmoid, nn.LogSigmoid, nn.Hardtanh, nn.Hardswish, nn.Hardsigmoid, nn.Identity, nn.Dropout),
)


class Segment(NamedTuple):
    """Consecutive units (layers) in one part of the model, which are either all sharded or all replicated.

    Args:
        part: index of the pipeline part.
        is_divided: whether each worker computes a partial sum of the output; otherwise, all compute the same.
    """

    part: int
    units: tuple[str, ...]
    is_divided: bool


class DividedLayers:
    """The tensor-parallel plan: how the layers of a model are sharded among several workers.

    Args:
        parts: the unit names of each pipeline part.
        weights: the relative size of each worker's shard.
    """

    def __init__(self, training: DividedTraining, parts: Sequence[Sequence[str]], weights: Sequence[float]) -> None:
        """Plan how layers are sharded by the workers' weights, keeping layers with conflicting ties whole."""
        self.training, self.parts = training, parts
        self.shares = [Share(rank, tuple(weights)) for rank in range(len(weights))]
        self.rules, self.segments = dict[str, Rule](), list[Segment]()
        self._pieces = dict[str, list[nn.Module]]()
        whole = set[str]()
        self._find_segments(whole)
        while differently := self._find_tie_conflicts():
            whole |= differently
            self._find_segments(whole)

    def _find_segments(self, whole: set[str]) -> None:
        """Choose the sharding rule of each unit, and group the units into sharded and replicated segments.

        Args:
            whole: names of the units that must not be sharded.
        """
        self.rules, self.segments, self._pieces = {}, [], {}
        for part, names in enumerate(self.parts):
            alike, at = list[str](), 0
            while at < len(names):
                rules = self._rules_from(names[at:], whole)
                if not rules:
                    alike.append(names[at])
                    at += 1
                    continue
                self.segments += [Segment(part, tuple(alike), False)] if alike else []
                self.segments.append(Segment(part, tuple(rules), True))
                self.rules |= rules
                alike, at = [], at + len(rules)
            self.segments += [Segment(part, tuple(alike), False)] if alike else []
        if self.segments[-1].is_divided:  # all compute the loss
            self.segments.append(Segment(len(self.parts) - 1, (), False))

    def _rules_from(self, names: Sequence[str], whole: set[str]) -> dict[str, Rule]:
        """Return the sharding rules of the leading units that are sharded together; {} if the first is not sharded."""
        units, end = self.training.units, 1
        first = units[names[0]]
        if type(first) is nn.Linear:
            while end < len(names) and type(units[names[end]]) in _ELEMENTWISE:
                end += 1
            pair = names[: end + 1]
            if 1 < end < len(names) and type(units[names[end]]) is nn.Linear and not whole & set(pair):
                rules = _linear_pair_rules(pair, first.out_features)
                if self._try_rules(rules):
                    return rules
        rule = _find_sharding_rule(first)
        alone = {} if rule is None or names[0] in whole else {names[0]: rule}
        return alone if alone and self._try_rules(alone) else {}

    def _try_rules(self, rules: Mapping[str, Rule]) -> bool:
        """Apply sharding rules to copies of units; keep the shards and return True if they split and none is empty."""
        pieces = {
            name: [rule(copy.deepcopy(self.training.units[name]), share) for share in self.shares]
            for name, rule in rules.items()
        }
        held = [each for modules in pieces.values() for module in modules for each in module.parameters()]
        if not any(map(shard_entries, held)) or not all(each.numel() for each in held):
            return False
        self._pieces |= pieces
        return True

    def _find_tie_conflicts(self) -> set[str]:
        """Return the units that share a tied parameter but would shard it differently."""
        found, owner = set[str](), self.training.unit_of
        for alias, original in self.training.tied.items():
            pair = {owner[alias], owner[original]}
            same = all(self.entries(alias, share) == self.entries(original, share) for share in self.shares)
            if pair & self.rules.keys() and (not same or self.entries(alias, self.shares[0]) is None):
                found |= pair
        return found

    def _shard_parameters(self, unit: str, share: Share) -> dict[str, Tensor]:
        """Return a worker's parameters of a sharded unit by name, as meta tensors."""
        named = self._pieces[unit][share.rank].named_parameters(remove_duplicate=False)
        return {f"{unit}.{name}": each for name, each in named}

    def holds(self, parameter: str, share: Share) -> bool:
        """Return whether a worker holds a parameter, in whole or in part."""
        unit = self.training.unit_of[parameter]
        return unit not in self.rules or parameter in self._shard_parameters(unit, share)

    def entries(self, parameter: str, share: Share) -> Entries | None:
        """Return the slice of a parameter that a worker holds; None if it holds all of it or nothing."""
        unit = self.training.unit_of[parameter]
        held = self._shard_parameters(unit, share) if unit in self.rules else {}
        return shard_entries(held[parameter]) if parameter in held else None

    def work(self, segment: Segment, share: Share) -> float:
        """Return the number of multiplications per sample that a worker computes in a segment."""
        found = 0.0
        for unit in segment.units:
            of_whole = self.numel(unit)
            found += self.training.costs[unit] * (self.numel(unit, share) / of_whole if of_whole else 1.0)
        return found

    def numel(self, unit: str, share: Share | None = None) -> int:
        """Return the number of parameter elements in a unit, or in a worker's shard of it."""
        module = self.training.units[unit]
        if share is not None and unit in self.rules:
            module = self._pieces[unit][share.rank]
        return sum(each.numel() for each in module.parameters())


class ShareOfModel:
    """One worker's tensor-parallel shard of a model; `ModelStage` uses it like a `DividedTraining`."""

    def __init__(self, layers: DividedLayers, share: Share) -> None:
        """Select one worker's shard from a tensor-parallel plan, without building any layers."""
        self._layers, self._share, self._whole = layers, share, layers.training
        self._part = {unit: part for part, units in enumerate(layers.parts) for unit in units}

    @property
    def gradient(self) -> Gradient:
        """The `Gradient` object of the whole, unsharded model."""
        return self._whole.gradient

    @property
    def device(self) -> torch.device:
        return self._whole.device

    @property
    def tied(self) -> Mapping[str, str]:
        """Parameters that are tied to one in an earlier pipeline part, as alias name -> original name."""
        return {alias: name for alias, name in self._whole.tied.items() if not self._is_in_one_part(alias, name)}

    def _is_in_one_part(self, alias: str, original: str) -> bool:
        """Return whether two tied parameters belong to the same pipeline part."""
        owner = self._whole.unit_of
        return self._part[owner[alias]] == self._part[owner[original]]

    def build(self, names: Collection[str]) -> Chain:
        """Build this worker's shards of the named units; with `Units`, only one full unit is in memory at a time."""
        if not self._layers.rules.keys() & set(names):
            return self._tie_within_parts(self._whole.build(names))
        task, held = self._whole.task, dict[str, nn.Module]()
        one_by_one = isinstance(task.model, Units) and task.weights is None
        for group in [[name] for name in names] if one_by_one else [names]:
            whole = self._whole.build(group)
            for name in group:
                unit, rule = whole.get_submodule(name), self._layers.rules.get(name)
                held[name] = unit if rule is None else rule(unit, self._share).train(unit.training)
        return self._tie_within_parts(build_chain(held)).to(self._whole.device)

    def unit(self, part: Chain, name: str) -> nn.Module:
        """Return the named unit from a chain that `build` has returned."""
        return self._whole.unit(part, name)

    @property
    def unit_of(self) -> Mapping[str, str]:
        """The unit of each parameter and buffer, by its name in the state dict."""
        return self._whole.unit_of

    def _tie_within_parts(self, units: Chain) -> Chain:
        """Tie the shared parameters within each pipeline part, since `ModelStage` only knows its segments."""
        held = dict(units.named_parameters(remove_duplicate=False))
        for alias, original in self._whole.tied.items():
            if alias in held and original in held and self._is_in_one_part(alias, original):
                tie(units, alias, original)
        return units

    def layout_of(self, names: Collection[str]) -> Layout:
        """Return the flat layout of this worker's parameters of the named units."""
        whole, places, offset, buffers = self._whole.layout_of(names), list[tuple[str, torch.Size, int]](), 0, 0
        layers, share = self._layers, self._share
        for name, shape, start in whole.places:
            known, is_buffer = name.removeprefix("model."), start >= whole.numel - whole.buffers
            if not is_buffer and not layers.holds(known, share):
                continue
            entries = None if is_buffer else layers.entries(known, share)
            if entries is not None:
                own = sum(stop - start for start, stop in entries.ranges)
                shape = torch.Size([*shape[: entries.dim], own, *shape[entries.dim + 1 :]])
            places.append((name, shape, offset))
            offset += shape.numel()
            buffers += shape.numel() * is_buffer
        return Layout(tuple(places), offset, whole.dtype, buffers, often_unused=whole.often_unused)


def _linear_pair_rules(names: Sequence[str], hidden: int) -> dict[str, Rule]:
    """Return the rules that shard two linear layers, and the elementwise ones between, along the hidden dimension."""
    found = dict[str, Rule](dict.fromkeys(names, partial(_shard_elementwise, hidden)))
    return found | {names[0]: _shard_linear_outputs, names[-1]: partial(_shard_linear_inputs, hidden)}


def _shard_linear_outputs(layer: nn.Linear, share: Share) -> nn.Module:
    """Keep only a worker's output features of the first linear layer of a pair."""
    keep_outputs(layer, share.of(layer.out_features))
    return layer


def _shard_linear_inputs(hidden: int, layer: nn.Linear, share: Share) -> nn.Module:
    """Keep only a worker's input features of the second linear layer of a pair."""
    keep_inputs(layer, share, share.of(hidden))
    return layer


def _shard_elementwise(hidden: int, unit: nn.Module, share: Share) -> nn.Module:
    """Adapt a dropout layer to a worker's slice of the hidden features; return other layers unchanged."""
    return DropoutOfShare(unit, hidden, share.of(hidden)) if isinstance(unit, nn.Dropout) else unit


def _find_sharding_rule(unit: nn.Module) -> Rule | None:
    """Return the rule for sharding a unit on its own; None if it can't be sharded."""
    if isinstance(unit, Divisible):
        return _shard_by_keep_share
    if type(unit) is nn.Linear:
        return OutputsOfLinear
    plain = type(unit) is nn.Embedding and unit.max_norm is None and not unit.scale_grad_by_freq and not unit.sparse
    return RowsOfEmbedding if plain else None


def _shard_by_keep_share(unit: Any, share: Share) -> nn.Module:
    """Shard a unit by calling its own `keep_share` method."""
    try:
        unit.keep_share(share)
    except QuorateError:
        raise
    except Exception as error:
        raise RecipeError(
            f"`keep_share` of the unit `{type(unit).__name__}` failed: {describe_exception(error)}",
            "see the example in quorate/tasks/tensor_parallel/__init__.py",
        ) from error
    return unit  # type: ignore[no-any-return]
