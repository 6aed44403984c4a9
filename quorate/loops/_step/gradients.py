"""What a transport gets of the step: the script's gradients, and what must happen around their average."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from quorate.loops._node.replicas import Replicas
from quorate.loops._parties.party import Party
from quorate.loops._step.gain import AveragedGain
from quorate.loops._step.reads import FirstRead
from quorate.loops._step.sharing import Sharing


class Gradients:
    """The gradients of all optimizers of a loop, by their numbers.

    Args:
        exchange: Called at their first read, with the number and with whether a `GradScaler` reads them.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        party: Party,
        exchange: Callable[[int, bool], None],
        scalers: Sequence[Any],
    ) -> None:
        self.reads = [FirstRead(each, partial(exchange, number)) for number, each in enumerate(optimizers)]
        self.party = party
        self.sharing = Sharing(model, self.reads, party, scalers)
        self.gains: dict[int, AveragedGain] = {}
        """Those of the optimizers whose plain averages count for several steps of a clock."""
        self.outer: Gradients | None = None
        """If these are a node's gradients, those that the node as a whole shares with other parties."""

    def weigh(self, number: int, processes: Replicas, weights: Sequence[float] | None) -> None:
        """Make the plain average of some processes' gradients that of their joined batch."""
        if self.outer is None:
            self.sharing.weigh(number, self.reads[number], processes, weights)
        elif number in self.outer.sharing.shared:
            self.outer.sharing.weigh(number, self.reads[number], processes, weights)

    def before_average(self, number: int) -> None:
        """Note this process's own gradients, which a plain average may replace."""
        if number in self.gains:
            self.gains[number].sample(self.reads[number].view)

    def after_average(self, number: int, processes: Replicas, is_scaled: bool) -> None:
        """Measure what that average is worth, and pass it on to the other parties."""
        if number in self.gains:
            self.gains[number].measure(self.reads[number].view, processes)
        if self.outer is not None and number in self.outer.sharing.shared:
            self.outer.reads[number].on_read(is_scaled)

    def close(self) -> None:
        """Remove all hooks."""
        for number, reads in enumerate(self.reads):
            self.sharing.end(number)
            reads.close()
