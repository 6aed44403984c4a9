"""One pipeline step: a worker runs its actions of the schedule, and sends activations and their derivatives."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from math import nan
from typing import Any

import torch
from torch import Tensor

from quorate.core.missing_gradients import mark
from quorate.core.node import Node
from quorate.programs.parallel.part_passes import PartPasses
from quorate.programs.schedules import Action, Kind
from quorate.programs.split.activation_channel import ActivationChannel
from quorate.training.gradient import Batch
from quorate.training.splitting.activations import Activations, activation_tensors, differentiable, map_activations
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.model_stage import GradientSum, ModelStage

_COSTS = {Kind.FORWARD: 1 / 3, Kind.BACKWARD: 2 / 3, Kind.INPUT_GRADIENT: 1 / 3, Kind.WEIGHT_GRADIENT: 1 / 3}
"""The fraction of a full gradient computation's time that each kind of pass takes."""
_PARTS = 1 << 10  # at most, for tags
_ACTIVATIONS, _DERIVATIVES, _WEIGHTS, _TIED, _TEST, _OUTPUTS = (1 + kind * _PARTS for kind in range(6))
_ALL_TAGS = 6 * _PARTS
_TEST_BATCH = 2_000  # samples, to bound the memory of an evaluation


@dataclass
class StageWorker:
    """One worker of a pipeline, which runs the passes of its stage and communicates with its neighbours.

    Args:
        line: the node of the pipeline's workers, ranked in stage order.
        stage: this worker's parts of the model.
        units: names of units by part.
        holders: the stage that holds each part.
        shares: each part's fraction of the work for a sample.
        channel: the channel for activations and their derivatives.
        exact_ties: gradients of parameters that two parts use are added for each micro-batch.
        passes: the object that runs the passes, on this worker alone or in the group that divides this stage's layers.
    """

    line: Node
    training: DividedTraining
    stage: ModelStage
    units: Sequence[Sequence[str]]
    holders: Sequence[int]
    shares: Sequence[float]
    channel: ActivationChannel
    exact_ties: bool
    passes: PartPasses
    _local: dict[tuple[int, int], deque[Any]] = field(default_factory=dict)
    _sending: list[Awaitable[None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        """Find the weights that are tied across pipeline parts, and the index of each part's last unit."""
        part = {unit: number for number, units in enumerate(self.units) for unit in units}
        owner = {name: part[unit] for name, unit in self.training.unit_of.items()}
        self._ties = [(alias, name, owner[alias], owner[name]) for alias, name in self.training.tied.items()]
        self._ties = [tie for tie in self._ties if tie[2] != tie[3]]
        self._ends, at = list[int](), 0
        for units in self.units:
            at += len(units)
            self._ends.append(at - 1)

    async def gradient(
        self,
        parameters: Tensor,
        batch: Batch,
        micro_batches: int,
        actions: Sequence[Action],
        step: int,
        free: GradientSum | None = None,
    ) -> tuple[float, GradientSum]:
        """Run this worker's scheduled passes over the micro-batches of a batch, and accumulate its stage's gradient.

        Args:
            parameters: (k,), the parameters of this worker's parts.
            actions: this worker's actions of the schedule, in order.
            free: an earlier step's gradient buffer, whose memory is reused.

        Returns:
            The loss, which is NaN except on the worker with the model's last part, and the gradient.
        """
        stage, passes, last, played = self.stage, self.passes, len(self.units) - 1, frozenset(actions)
        pieces = _split_into_micro_batches(batch, micro_batches)
        total, under_way, loss = free or GradientSum(stage.layout, parameters), dict[tuple[int, int], Any](), nan
        if free is not None:
            mark(free.flat)
        stage.adopt(parameters)
        await self._sync_tied_weights()
        shared = {part: [name for _, name, _, early in self._ties if early == part] for part in range(last + 1)}
        for kind, part, number in actions:
            piece, key, of = pieces[number], (part, number), step * micro_batches + number
            cost = _COSTS[kind] * self.shares[part] * piece.size
            passes.action = Action(kind, part, number)
            if kind == Kind.FORWARD:
                x, y = await self._inputs(part, piece, of)
                share = piece.size / batch.size
                divided = Action(Kind.INPUT_GRADIENT, part, number) in played
                done = await passes.forward(part, parameters, x, y, share, piece, divided, shared[part], samples=cost)
                under_way[key] = done
                if part == last:
                    loss = (0.0 if loss != loss else loss) + float(activation_tensors(done.output)[0]) * share
                else:
                    self._send(part + 1, done.output, of, _ACTIVATIONS)
                del x, y, done
                continue
            if kind == Kind.WEIGHT_GRADIENT:
                later = await self._receive_tied_gradients(part, number == micro_batches - 1)
                await passes.weight_gradient(under_way.pop(key), total, later, samples=cost)
                continue
            derivative = None
            if part != last:
                like = differentiable(self._empty_output(part, piece.size))
                derivative = await self._receive(part + 1, part, like, of, _DERIVATIVES)
            if kind == Kind.BACKWARD:
                later = await self._receive_tied_gradients(part, number == micro_batches - 1)
                back = await passes.backward(under_way.pop(key), derivative, total, later, samples=cost)
            else:
                back = await passes.input_gradient(under_way[key], derivative, samples=cost)
            if part:
                zeros = (
                    map_activations(torch.zeros_like, self._empty_output(part - 1, piece.size))
                    if back is None
                    else back
                )
                self._send(part - 1, zeros, of, _DERIVATIVES)
            await self._send_tied_gradients(
                part, number == micro_batches - 1
            )  # after the derivative, which is received first
        stage.buffer_changes(parameters, total)
        stage.end_sum()
        await self._wait_for_sends()
        return loss, total

    async def _inputs(self, part: int, piece: Batch, of: int) -> tuple[Any, Any]:
        """Return the input of a part, and the targets for the last one."""
        x = y = None
        if part in (0, len(self.units) - 1):
            x, y = self.training.train.take(piece.indices, piece.rand, piece.stream)
        if part:
            x = await self._receive(part - 1, part, self._empty_output(part - 1, piece.size), of, _ACTIVATIONS)
        return x, y

    def _empty_output(self, part: int, samples: int) -> Activations:
        """Return uninitialised tensors with the shapes and dtypes of a part's output for this number of samples."""
        output = self.training.outputs_like(samples)[self._ends[part]]
        contiguous = torch.contiguous_format
        return map_activations(partial(torch.empty_like, device=self.training.device, memory_format=contiguous), output)

    def _send(self, part: int, given: Activations, of: int, kind: int) -> None:
        """Send activations or derivatives to the worker that holds a part, or queue them if that is this worker."""
        if self.holders[part] == self.line.rank:
            self._local.setdefault((kind, part), deque()).append(given)
            return
        for tag, tensor in zip(count(kind + part, _ALL_TAGS), activation_tensors(given), strict=False):
            if tensor.is_floating_point():
                self._sending.append(self.channel.send(self.holders[part], tensor, of, tag))
            else:
                self._sending.append(self.line.send(self.holders[part], (tensor,), tag))

    async def _receive(self, src: int, part: int, like: Activations, of: int, kind: int) -> Any:
        """Receive the next activations or derivatives that part `src` sends to part `part`."""
        if self.holders[src] == self.line.rank:
            return self._local[kind, part].popleft()
        found = list[Tensor]()
        for tag, each in zip(count(kind + part, _ALL_TAGS), activation_tensors(like), strict=False):
            if each.is_floating_point():
                found.append(await self.channel.receive(self.holders[src], each, of, tag))
            else:
                found.append((await self.line.recv(self.holders[src], (each,), tag))[1][0])
        return tuple(found) if isinstance(like, tuple) else found[0]

    async def _wait_for_sends(self) -> None:
        sending, self._sending = self._sending, []
        for each in sending:
            await each

    # Parameters that two parts use: the earlier part trains them, the later one has a copy.

    async def _sync_tied_weights(self) -> None:
        """Copy tied weights from the earlier part that trains them to the later part that has a copy."""
        for number, (alias, name, late, early) in enumerate(self._ties):
            source, target, own = self.holders[early], self.holders[late], self.line.rank
            if own == source:
                weights = self.stage.parameter(name).data
                if source == target:
                    self.stage.parameter(alias).data = weights
                else:
                    self._sending.append(self.line.send(target, (weights,), _WEIGHTS + number))
            elif own == target:
                copy = self.stage.parameter(alias)
                _, (weights,) = await self.line.recv(source, (copy.data,), _WEIGHTS + number)
                copy.data = weights

    async def _send_tied_gradients(self, part: int, is_last: bool) -> None:
        """Send the gradients of a part's copies of tied weights to the parts that own the originals."""
        for number, (alias, _, late, early) in enumerate(self._ties):
            if part == late and (self.exact_ties or is_last):
                gradient = self.stage.pop_alias_gradient(alias)
                if self.holders[early] == self.line.rank:
                    self._local.setdefault((_TIED, number), deque()).append(gradient)
                else:
                    self._sending.append(self.line.send(self.holders[early], (gradient,), _TIED + number))

    async def _receive_tied_gradients(self, part: int, is_last: bool) -> dict[str, Tensor]:
        """Receive and sum the gradients of this part's tied weights from the later parts that use them."""
        found = dict[str, Tensor]()
        for number, (_, name, late, early) in enumerate(self._ties):
            if part == early and (self.exact_ties or is_last):
                if self.holders[late] == self.line.rank:
                    gradient = self._local[_TIED, number].popleft()
                else:
                    like = self.stage.parameter(name).data
                    _, (gradient,) = await self.line.recv(self.holders[late], (like,), _TIED + number)
                found[name] = gradient if name not in found else found[name] + gradient
        return found

    # Evaluation

    async def evaluate(self, parameters: Tensor, step: int) -> dict[str, float]:
        """Evaluate the model on the test data: the first stage returns the metrics, the others {}."""
        test, node, last = self.training.task.test, self.line, len(self.units) - 1
        if not len(test):
            return {}
        self.stage.adopt(parameters)
        await self._sync_tied_weights()
        outputs, targets = list[Tensor](), list[Any]()
        for batch, (x, y) in enumerate(test.batches(_TEST_BATCH)):
            for part in range(last + 1):
                if self.holders[part] != node.rank:
                    continue
                given = (
                    x
                    if not part
                    else await self._receive(part - 1, part, self._empty_output(part - 1, len(y)), step, _TEST)
                )
                cost = _COSTS[Kind.FORWARD] * self.shares[part] * len(y)
                output = await self.passes.outputs(part, parameters, given, batch, samples=cost)
                if part != last:
                    self._send(part + 1, output, step, _TEST)
                elif node.rank:
                    self._sending.append(
                        node.send(0, activation_tensors(map_activations(Tensor.contiguous, output)), _OUTPUTS)
                    )
                else:
                    outputs.extend(activation_tensors(output))
            if not node.rank:
                if self.holders[last]:
                    outputs.append(
                        (
                            await node.recv(
                                self.holders[last], activation_tensors(self._empty_output(last, len(y))), _OUTPUTS
                            )
                        )[1][0]
                    )
                targets.append(y)
            await self._wait_for_sends()
        return self.training.measure_outputs(torch.cat(outputs), torch.cat(targets))[0] if outputs else {}


def _split_into_micro_batches(batch: Batch, micro_batches: int) -> list[Batch]:
    """Split a batch into micro-batches, with the same samples and random streams as gradient accumulation."""
    if micro_batches == 1:
        return [batch]
    parts = batch.indices.tensor_split(micro_batches)
    return [
        Batch(indices, len(indices), (*batch.stream, "part", number), batch.rand, 1, batch.normalizers)
        for number, indices in enumerate(parts)
    ]
