"""Passes of micro-batches through a part of a pipeline: by one worker, or by a group that divides its layers.

In a group, each worker computes a summand of a divided layer's output, and an all-reduce adds these; so it is with the
derivatives by the layer's input on the way back.

Source: Shoeybi et al., "Megatron-LM: training multi-billion parameter language models using model parallelism", 2019,
section 3: the operators f and g.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.pipeline_pass import PipelinePass
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs.schedules import Action, Kind
from quorate.tasks.tensor_parallel import Entries
from quorate.training.gradient import Batch
from quorate.training.splitting.activations import Activations
from quorate.training.splitting.divided_layers import DividedLayers, Segment
from quorate.training.splitting.model_stage import ForwardPass, GradientSum, ModelStage


class PartPasses:
    """Runs the forward and backward passes of a `ModelStage` on a worker that holds whole layers."""

    def __init__(self, node: Node, stage: ModelStage) -> None:
        self.node, self.stage = node, stage
        self.action = Action(Kind.FORWARD, 0, 0)
        """The schedule's action that the next pass belongs to, for the trace."""

    def _label_for_trace[T](self, function: Callable[..., T]) -> PipelinePass[T]:
        """Wrap a function with the current action's kind, part and micro-batch, so that the trace shows them."""
        kind, part, micro_batch = self.action
        return PipelinePass(function, kind.value, part, micro_batch)

    def forward(self, *args: Any, **cost: Any) -> Awaitable[Any]:
        """Schedule the stage's forward pass on this worker, labelled for the trace."""
        return self.node.compute(self._label_for_trace(self.stage.forward), *args, **cost)

    def backward(self, *args: Any, **cost: Any) -> Awaitable[Any]:
        """Schedule the stage's backward pass on this worker, labelled for the trace."""
        return self.node.compute(self._label_for_trace(self.stage.backward), *args, **cost)

    def input_gradient(self, *args: Any, **cost: Any) -> Awaitable[Any]:
        """Schedule the half of the backward pass that computes the gradient of the stage's input."""
        return self.node.compute(self._label_for_trace(self.stage.input_gradient), *args, **cost)

    def weight_gradient(self, *args: Any, **cost: Any) -> Awaitable[None]:
        """Schedule the half of the backward pass that computes the gradients of the stage's weights."""
        return self.node.compute(self._label_for_trace(self.stage.weight_gradient), *args, **cost)

    def outputs(self, *args: Any, **cost: Any) -> Awaitable[Any]:
        """Schedule `ModelStage.outputs` on this worker, without a label in the trace."""
        return self.node.compute(self.stage.outputs, *args, **cost)

    async def add_up(self, gradient: Tensor) -> Tensor:
        """Return the gradient unchanged; `GroupPasses` overrides this to sum the gradients of replicated parameters."""
        return gradient

    async def agree(self, update: Tensor, exchange: Exchange) -> Tensor:
        """Return the update unchanged; `GroupPasses` overrides this to keep replicated parameters equal."""
        return update

    async def squared_norm(self, gradient: Tensor) -> Tensor:
        """Return the squared norm (1,) of this whole stage's gradient, which excludes buffers."""
        return gradient.double().square().sum().reshape(1)

    def entries(self) -> Mapping[str, Entries]:
        """Return, by name, which entries of each sharded tensor this worker holds."""
        return {}


class GroupForward(NamedTuple):
    """A forward pass through the segments of a part; `passes` are those that still need a backward pass."""

    output: Any
    passes: list[tuple[int, ForwardPass]]


class GroupPasses(PartPasses):
    """Runs a stage's passes with tensor parallelism, on a worker that holds a shard of each divided layer.

    Args:
        group: the workers that divide the layers of this stage.
        stage: this worker's stage, whose part numbers are segment numbers.
    """

    def __init__(self, node: Node, stage: ModelStage, group: Node, layers: DividedLayers) -> None:
        """Index the tensor-parallel segments by pipeline part, and compute this worker's share of their work."""
        super().__init__(node, stage)
        self.group, self.layers, share = group, layers, layers.shares[group.rank]
        self._of_part: dict[int, list[int]] = {part: [] for part in range(len(layers.parts))}
        for number, segment in enumerate(layers.segments):
            self._of_part[segment.part].append(number)
        of_part = [max(sum(layers.training.costs[unit] for unit in units), 1e-9) for units in layers.parts]
        self._work = [layers.work(segment, share) / of_part[segment.part] for segment in layers.segments]
        self._common = self._find_replicated_entries()

    def _find_replicated_entries(self) -> list[tuple[slice, bool]]:
        """Return the slices that all workers of the group hold, and for each whether its gradient must be summed."""
        layers, found = self.layers, list[tuple[slice, bool]]()
        buffers = self.stage.layout.numel - self.stage.layout.buffers
        for name, shape, start in self.stage.layout.places:
            entries, known = slice(start, start + shape.numel()), name.removeprefix("model.")
            if start >= buffers:
                found.append((entries, False))
                continue
            if all(layers.holds(known, share) and not layers.entries(known, share) for share in layers.shares):
                found.append((entries, layers.training.unit_of[known] in layers.rules))
        return found

    def _segments(self, part: int) -> list[tuple[int, Segment]]:
        """Return the numbers and segments of a pipeline part, in order."""
        return [(number, self.layers.segments[number]) for number in self._of_part[part]]

    def _names_in_segment(self, segment: int, names: Mapping[str, Any] | Sequence[str]) -> list[str]:
        """Return the parameter names that belong to a segment."""
        units = self.layers.segments[segment].units
        return [name for name in names if self.layers.training.unit_of[name] in units]

    async def forward(
        self,
        part: int,
        parameters: Tensor,
        x: Any,
        y: Any,
        share: float,
        batch: Batch,
        divided: bool = False,
        shared: Sequence[str] = (),
        *,
        samples: float,
    ) -> GroupForward:
        """Run a part's segments forward, summing the outputs of sharded segments over the group."""
        passes = list[tuple[int, ForwardPass]]()
        for number, segment in self._segments(part):
            uses, cost = self._names_in_segment(number, shared), samples * self._work[number]
            done = await self.node.compute(
                self.stage.forward, number, parameters, x, y, share, batch, divided, uses, samples=cost
            )
            passes.append((number, done))
            x = await self.group.all_reduce(_require_tensor(done.output).clone()) if segment.is_divided else done.output
        return GroupForward(x, passes)

    async def backward(
        self,
        done: GroupForward,
        derivative: Any,
        total: GradientSum,
        of_later: Mapping[str, Tensor],
        *,
        samples: float,
    ) -> Any:
        """Backpropagate through the segments, add weight gradients to `total`, and return the input gradient."""
        while done.passes:
            number, one = done.passes.pop()
            later, cost = (
                {name: of_later[name] for name in self._names_in_segment(number, of_later)},
                samples * self._work[number],
            )
            derivative = await self.node.compute(self.stage.backward, one, derivative, total, later, samples=cost)
            derivative = await self._sum_input_gradient(number, one, derivative)
        return derivative

    async def input_gradient(self, done: GroupForward, derivative: Any, *, samples: float) -> Any:
        """Backpropagate through the segments for the input gradient only, keeping the saved passes."""
        for number, one in reversed(done.passes):
            cost = samples * self._work[number]
            derivative = await self.node.compute(self.stage.input_gradient, one, derivative, samples=cost)
            derivative = await self._sum_input_gradient(number, one, derivative)
        return derivative

    async def _sum_input_gradient(self, segment: int, done: ForwardPass, derivative: Any) -> Any:
        """All-reduce the gradient with respect to a divided segment's input; return others unchanged."""
        x = done.x
        if not self.layers.segments[segment].is_divided or not isinstance(x, Tensor) or not x.is_floating_point():
            return derivative
        return await self.group.all_reduce(torch.zeros_like(x) if derivative is None else derivative.clone())

    async def weight_gradient(
        self, done: GroupForward, total: GradientSum, of_later: Mapping[str, Tensor], *, samples: float
    ) -> None:
        """Add each segment's weight gradients to `total`, consuming the saved passes."""
        while done.passes:
            number, one = done.passes.pop()
            later, cost = (
                {name: of_later[name] for name in self._names_in_segment(number, of_later)},
                samples * self._work[number],
            )
            await self.node.compute(self.stage.weight_gradient, one, total, later, samples=cost)

    async def outputs(self, part: int, parameters: Tensor, x: Any, batch: int = 0, *, samples: float) -> Tensor:
        """Compute a part's outputs without saving passes, summing those of sharded segments over the group."""
        for number, segment in self._segments(part):
            cost = samples * self._work[number]
            x = await self.node.compute(self.stage.outputs, number, parameters, x, batch, samples=cost)
            if segment.is_divided:
                x = await self.group.all_reduce(x.clone())
        return x  # type: ignore[no-any-return]

    async def add_up(self, gradient: Tensor) -> Tensor:
        """Sum the gradients of replicated parameters over the group, in place.

        Where all workers compute the same gradient, the first worker's is used, since others may round differently.
        """
        return await self._sync_replicated(gradient, [entries for entries, is_sum in self._common if is_sum])

    async def agree(self, update: Tensor, exchange: Exchange) -> Tensor:
        """Give all workers the first worker's update of replicated parameters, if the exchange may have changed it."""
        plain = isinstance(exchange.codec, Identity) and is_mean(exchange.aggregator)
        return update if plain or not self._common else await self._sync_replicated(update.clone(), [])

    async def _sync_replicated(self, update: Tensor, summed: Sequence[slice]) -> Tensor:
        """Replace replicated entries in place: those in `summed` by their sum over the group, the rest by rank 0's."""
        if not self._common:
            return update
        own = [
            update[entries] if entries in summed or not self.group.rank else torch.zeros_like(update[entries])
            for entries, _ in self._common
        ]
        total = await self.group.all_reduce(torch.cat(own))
        for (entries, _), part in zip(self._common, total.split([len(each) for each in own]), strict=True):
            update[entries] = part
        return update

    async def squared_norm(self, gradient: Tensor) -> Tensor:
        """Return the squared gradient norm over the whole group, counting replicated entries once."""
        squares = await super().squared_norm(gradient)
        if self.group.rank:  # the first worker counts what all hold
            for entries, _ in self._common:
                squares -= gradient[entries].double().square().sum()  # those of buffers are empty
        return await self.group.all_reduce(squares)

    def entries(self) -> Mapping[str, Entries]:
        """Return, by parameter name, the entries of each sharded tensor that this worker holds."""
        share, found = self.layers.shares[self.group.rank], dict[str, Entries]()
        held = {name for name, _ in self.stage.module.named_parameters(remove_duplicate=False)}
        for name in held:
            if (entries := self.layers.entries(name, share)) is not None:
                found[name] = entries
        return found


def _require_tensor(output: Activations) -> Tensor:
    """Return the output of a divided layer, which is one tensor."""
    assert isinstance(output, Tensor)
    return output
