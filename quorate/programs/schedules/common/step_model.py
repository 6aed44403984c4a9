"""The steps of a pipeline on the simulator's virtual clock: its computations and messages without a model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.programs.schedules import Action, Kind

_TAGS = 1 << 10  # of each kind of message
_ACTIVATIONS, _DERIVATIVES, _WEIGHTS, _TIED = (1 + kind * _TAGS for kind in range(4))


class Tie(NamedTuple):
    """A parameter that two parts use.

    Args:
        late, early: the parts; the early one trains it.
        bytes: the size in bytes of its values, and of its gradient.
        exact: the gradient is sent for each micro-batch, not once in a step.
    """

    late: int
    early: int
    bytes: float
    exact: bool


@dataclass(frozen=True)
class StepModel:
    """A timing model of one pipeline's step: its stages' actions, message sizes and durations.

    Args:
        actions: the actions of each stage, in order.
        holders: the stage that holds each part.
        sends: bytes of the output of each part for a micro-batch.
        lasts: function that returns the seconds of an action.
        exchange: seconds that each stage's exchange with its copies takes.
        clips: whether the stages all-reduce the norm of the whole gradient, for clipping.
    """

    actions: Sequence[Sequence[Action]]
    holders: Sequence[int]
    sends: Sequence[float]
    ties: Sequence[Tie]
    lasts: Callable[[Action], float]
    exchange: Sequence[float]
    clips: bool

    async def simulate(self, node: Node, steps: int) -> list[float]:
        """Simulate a stage's steps, and return the time at which each ends.

        The node must take one second per sample.
        """
        ends = list[float]()
        for _ in range(steps):
            await self._step(node)
            if self.exchange[node.rank]:
                await node.compute(int, samples=self.exchange[node.rank])
            if self.clips:
                await node.all_reduce(torch.zeros(1, dtype=torch.float64))
            ends.append(node.now())
        return ends

    async def _step(self, node: Node) -> None:
        """Simulate one step of this stage: its actions, with placeholder messages of the real sizes."""
        sending, last = list[Any](), len(self.holders) - 1
        final = max(number for _, _, number in self.actions[node.rank])

        def send(part: int, bytes: float, tag: int) -> None:
            """Start sending a placeholder message to a part's stage, unless that is this stage."""
            if self.holders[part] != node.rank:
                sending.append(node.send(self.holders[part], _placeholder_message(bytes), tag))

        async def receive(part: int, bytes: float, tag: int) -> None:
            """Receive a placeholder message from a part's stage, unless that is this stage."""
            if self.holders[part] != node.rank:
                await node.recv(self.holders[part], _placeholder_message(bytes), tag)

        for number, tie in enumerate(self.ties):
            if self.holders[tie.early] == node.rank:
                send(tie.late, tie.bytes, _WEIGHTS + number)
            elif self.holders[tie.late] == node.rank:
                await receive(tie.early, tie.bytes, _WEIGHTS + number)
        for action in self.actions[node.rank]:
            kind, part, micro_batch = action
            tied = [each for each in enumerate(self.ties) if each[1].exact or micro_batch == final]
            if kind == Kind.FORWARD and part:
                await receive(part - 1, self.sends[part - 1], _ACTIVATIONS + part)
            if kind in (Kind.BACKWARD, Kind.INPUT_GRADIENT) and part < last:
                await receive(part + 1, self.sends[part], _DERIVATIVES + part)
            if kind in (Kind.BACKWARD, Kind.WEIGHT_GRADIENT):
                for number, tie in tied:
                    if tie.early == part:
                        await receive(tie.late, tie.bytes, _TIED + number)
            await node.compute(int, samples=self.lasts(action))
            if kind == Kind.FORWARD and part < last:
                send(part + 1, self.sends[part], _ACTIVATIONS + part + 1)
            if kind in (Kind.BACKWARD, Kind.INPUT_GRADIENT):
                for number, tie in tied:
                    if tie.late == part:
                        send(tie.early, tie.bytes, _TIED + number)
                if part:
                    send(part - 1, self.sends[part - 1], _DERIVATIVES + part - 1)
        for each in sending:
            await each


def _placeholder_message(bytes: float) -> Message:
    """Return a message of the given size in bytes on the meta device, which holds no data."""
    return (torch.empty(round(bytes), dtype=torch.uint8, device="meta"),)
