"""What a transport gets of the step: the script's gradients, and what must happen around their average."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import fmean
from typing import Any

from torch import nn
from torch.optim import Optimizer

from quorate.loops.node.replicas import Replicas
from quorate.loops.parties.party import Party
from quorate.loops.script.frames import is_within_function
from quorate.loops.step.gain import AveragedGain
from quorate.loops.step.reads import FirstRead
from quorate.loops.step.sharing import Sharing

_CLIPPING = ("clip_grad_norm_", "clip_grad_value_")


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
        self._exchange = exchange
        self._is_closed = False
        self.reads = [FirstRead(each, partial(self._read, number)) for number, each in enumerate(optimizers)]
        for number, reads in enumerate(self.reads):
            reads.on_scaling = partial(self._note_scaling, number)
        self.is_deferred = False
        """Whether more micro-batches follow, so that a read gets this process's own sum so far."""
        self.is_partial = False
        """Whether that sum lacks the micro-batches of other processes."""
        self.has_early_read = False
        self.after_exchange: Callable[[int], None] = lambda number: None
        """Called before the script gets the exchanged gradients, and again before their update."""
        self.on_scaling: Callable[[int, Callable[[], float]], bool] = lambda number, read_factor: False
        """See `LocalGradients`."""
        self.divisors: dict[int, tuple[float, float]] = {}
        """The count by which the script has divided the next gradients, and that count times `coverage`."""
        self.whole_divisors: dict[int, float] = {}
        """The usual size of that count in a step with all micro-batches."""
        self.coverage = 1.0
        """The micro-batches that the next gradients stand for, over those of the whole step."""
        self.party = party
        self.sharing = Sharing(model, self.reads, party, scalers)
        self.gains: dict[int, AveragedGain] = {}
        """Those of the optimizers whose plain averages count for several steps of a clock."""
        self.outer: Gradients | None = None
        """If these are a node's gradients, those that the node as a whole shares with other parties."""
        self.inner: Gradients | None = None
        """The reverse: those of a node's processes, which the script reads first."""

    def _read(self, number: int, is_scaled: bool) -> None:
        # A `GradScaler` reads only once, and all must see its overflow. A log may read on one process alone.
        if is_scaled or not self.is_deferred or (self.is_partial and is_within_function(_CLIPPING)):
            self._exchange(number, is_scaled)
            self.after_exchange(number)
        else:
            self.has_early_read = True

    def _note_scaling(self, number: int, read_factor: Callable[[], float]) -> bool:
        return self.on_scaling(number, read_factor)

    def watch_reads(self) -> None:
        """Mark new gradients, also if the transport does not exchange them."""
        for reads in self.reads:
            if not reads.is_watching and not self._is_closed:
                reads.watch([each for group in reads.optimizer.param_groups for each in group["params"]], False)

    def weigh_by_divisors(self, number: int, processes: Replicas) -> None:
        """Make the plain average of some processes' gradients their sum over the sum of their counts."""
        if number in self.divisors:
            divisor, own = self.divisors.pop(number)
            mean = fmean(each for (each,) in processes.gather_floats([own]))
            self.reads[number].scale(divisor / mean if mean else 0.0)
            if self.outer is not None:
                self.outer.divisors[number] = (mean, mean)

    def find_coverage(self, number: int, gather: Callable[[float], Sequence[float]]) -> float:
        """Return `Party.coverage`. Gradients that the script has divided by a count get the factor that suits it.

        Args:
            gather: Returns a number of each of this party's processes.
        """
        own = self.inner or self
        if number not in self.divisors:
            return fmean(gather(own.coverage))
        divisor, count = self.divisors.pop(number)
        usual = own.whole_divisors[number]
        self.reads[number].scale(divisor / usual)
        return count / usual

    def watch_slice(self, rows: int, stack: ExitStack) -> None:
        """Let this process's slices count by their denominators; those of a party do so anyway."""
        if (self.outer or self).party.own is None:
            self.sharing.watch_slice(rows, stack)

    def weigh(self, number: int, processes: Replicas, weights: Sequence[float] | None) -> None:
        """Make the plain average of some processes' gradients that of their joined batch."""
        if self.outer is None or self.sharing.has_slices:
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
        self._is_closed = True
        for number, reads in enumerate(self.reads):
            self.sharing.end(number)
            reads.close()
