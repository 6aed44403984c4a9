"""Begins and ends the shared gradients of a script's optimizers, when its transport's method asks for them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from math import isclose, isnan, nan
from statistics import fmean
from typing import Any, Protocol

from torch import nn

from quorate.loops.losses.steps import StepLoss
from quorate.loops.losses.watch import LossWatch
from quorate.loops.node.replicas import Replicas
from quorate.loops.parties.batch_norm import CommonBatchNorm
from quorate.loops.parties.party import Party
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.gradients_view import GradientsView
from quorate.loops.step.reads import FirstRead
from quorate.loops.step.shared_gradients import GradientCode, SharedGradients

_RECENT_SLICES = 64


class SharedStep(Protocol):
    """The exchanges of one optimizer; see `SharedGradients`."""

    gradients: GradientsView
    has_update: bool
    has_overflow: bool

    @property
    def are_alike(self) -> bool: ...

    def restart(self) -> None: ...

    def exchange(self, step: int, is_scaled: bool, scale: float = 1.0, loss: StepLoss | None = None) -> None: ...

    def get_factors(self) -> RateFactors: ...


class Sharing:
    """All parties make the same calls. An optimizer is given by its number.

    Args:
        scalers: The script's gradient scalers, if their scales may differ between the parties.
    """

    def __init__(self, model: nn.Module, reads: Sequence[FirstRead], party: Party, scalers: Sequence[Any]) -> None:
        self._model = model
        self._reads = reads
        self._party = party
        self.scalers = scalers
        self._hooks = ExitStack()
        self._norms: CommonBatchNorm | None = None
        self._watch: LossWatch | None = None
        self._joined: dict[int, StepLoss] = {}  # the losses of all processes of a party together
        self._densities = [deque[float](maxlen=_RECENT_SLICES) for _ in reads]
        self._exchanged: set[int] = set()  # since their last updates
        self.shared: dict[int, SharedStep] = {}
        """Those of the optimizers that share their gradients now."""
        self.factors: dict[int, RateFactors] = {}
        """Those of their last updates."""

    def watch_losses(self, is_active: Callable[[], bool], stack: ExitStack) -> None:
        """Observe the denominators of the script's losses until `stack` is closed, if a weight depends on them."""
        own = self._party.own
        if own is not None and own.counts_rows:
            optimizers = [each.optimizer for each in self._reads]
            self._watch = LossWatch(self._model, optimizers, own.rows, is_active, stack)
            self._watch.joins_micro_batches = not self._party.keeps_steps  # Opacus clips the gradients that it sees
            self._watch.is_strict = not self._party.keeps_steps

    @property
    def has_slices(self) -> bool:
        """Whether each process has a slice of one batch."""
        return self._watch is not None and self._watch.slice_rows is not None

    def watch_slice(self, rows: int, stack: ExitStack) -> None:
        """Take the rows of this process's next slice, whose loss is observed until `stack` is closed."""
        if self._watch is None:
            self._watch = LossWatch(self._model, [each.optimizer for each in self._reads], rows, lambda: True, stack)
        self._watch.slice_rows = rows

    def correct_norms(self) -> CommonBatchNorm:
        """Give the layers of BatchNorm all parties' statistics, from the next forward pass on."""
        if self._norms is None:
            self._norms = CommonBatchNorm(self._model, self._hooks)
        return self._norms

    def begin(self, number: int, corrects_norms: bool = True, code: GradientCode | None = None) -> bool:
        """Share an optimizer's gradients from now on; return False if it does so already."""
        reads = self._reads[number]
        if number in self.shared and self.shared[number].gradients is reads.view:
            return False
        # The statistics travel with the first optimizer's gradients.
        norms = self.correct_norms() if corrects_norms and not number else None
        self.shared[number] = SharedGradients(
            self._party, number, reads.optimizer, reads.view, norms, self._watch, code
        )
        return True

    def end(self, number: int) -> bool:
        """Leave an optimizer its own gradients from now on; return False if it has them already."""
        if not number:
            self._hooks.close()
            self._norms = None
        self._exchanged.discard(number)
        self.factors.pop(number, None)
        return self.shared.pop(number, None) is not None

    def weigh(self, number: int, reads: FirstRead, processes: Replicas, weights: Sequence[float] | None) -> None:
        """Let each process's gradients count by the denominator of its loss, before some processes average them."""
        if self._watch is None:
            return
        loss = self._watch.take(number)
        densities = [each for (each,) in processes.gather_floats([nan if loss.density is None else loss.density])]
        pairs = zip(weights or [1.0] * len(densities), densities, strict=True)
        known = [(share, each) for share, each in pairs if share and not isnan(each)]
        mean = None
        if known:
            mean = sum(share * each for share, each in known) / sum(share for share, _ in known)
        factor = loss.correction
        if loss.density is not None and mean is not None:
            factor *= loss.density / mean if mean else 0.0
        if not isclose(factor, 1.0):
            reads.scale(factor)
        self._joined[number] = StepLoss(mean)

    def weigh_alone(self, number: int) -> None:
        """Weight a slice before a local step; the process's recent slices stand for those of the others."""
        assert self._watch is not None
        loss = self._watch.take(number)
        factor = loss.correction
        if loss.density is not None:
            recent = self._densities[number]
            recent.append(loss.density)
            factor *= loss.density / (fmean(recent) or 1.0)
        if not isclose(factor, 1.0):
            self._reads[number].scale(factor)

    def exchange(self, number: int, step: int, is_scaled: bool) -> None:
        """Replace an optimizer's gradients by the parties' mean, in a step of the run."""
        scale = self.scalers[0].get_scale() if is_scaled and self.scalers else 1.0
        self.shared[number].exchange(step, is_scaled, scale, self._joined.pop(number, None))
        self._exchanged.add(number)

    def prepare_update(self, number: int) -> RateFactors | None:
        """Return the factors of an update; None unless its gradients are shared ones."""
        if number not in self._exchanged:
            return None
        self._exchanged.remove(number)
        shared = self.shared[number]
        shared.gradients.prepare_step()
        if shared.has_update:
            self.factors[number] = shared.get_factors()
            return self.factors[number]
        if not shared.has_overflow:
            self._reads[number].drop()
        return RateFactors()
