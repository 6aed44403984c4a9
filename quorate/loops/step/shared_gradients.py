"""Replaces one optimizer's gradients by the parties' mean.

Local steps fail if the parties' data differ: each model runs towards its own data, and an optimizer such as Adam gives
each party other scales. So "auto" lets the parties share their gradients. All of them then run the script's optimizer
on the same mean, and hold the same model, as one machine with the pooled data and a larger batch would.

    weight      r = a party's rows / the mean number of rows, times its batch's denominator for each row / the usual
                one; 1 with `weighting="equal"`
    unit        u = sqrt(v) + 0.1 * the mean of sqrt(v) over the tensor, with v <- 0.95 * v + 0.05 * mean^2
    term        x = (r * gradient + residual) / u, rounded; what is left out becomes the next residual
    mean        u * (the sum of the terms, rounded again) / the sum of r

All parties compute the unit from the means, so it costs no bytes. It gives each entry an error in proportion to its
usual size, which is what Adam needs. Each message has about 2.5 bits for each parameter.

Workers with the same data may have a `GradientCode` instead, which does its own rounding, and keeps its own residuals.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from math import inf, isfinite, sqrt
from typing import Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.loops.losses.steps import StepLoss
from quorate.loops.losses.watch import LossWatch
from quorate.loops.parties.batch_norm import CommonBatchNorm
from quorate.loops.parties.party import MORE_PASSES, Party
from quorate.loops.parties.sums import Summed
from quorate.loops.step import codes
from quorate.loops.step.batch_weights import BatchWeights
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.gain import Agreement, choose_stride, find_unit, follow_squares
from quorate.loops.step.gradients_view import GradientsView, Marks
from quorate.loops.step.mean_rates import MeanRates

_REMEMBERED = 16  # lengths of this party's gradients
_SETTLED_STEPS = 40  # after which the parties know whether they go on sharing


class GradientCode(Protocol):
    """Adds up one optimizer's gradients (d,) in a code whose state all parties of a roll have in common."""

    def describe(self, gradients: Tensor) -> Sequence[float]:
        """Return a number for each tensor, given this party's first gradients in a roll."""

    def restart(self, sums: Sequence[float]) -> None:
        """Begin a roll, given the sums of those numbers."""

    def add(self, name: str, numbers: Tensor, values: Tensor, is_fault: bool, is_scaled: bool) -> Summed:
        """See `Sums`; `values` are donated."""


class SharedGradients:
    """The exchanges of one optimizer; all parties make the same calls.

    Args:
        number: That of the optimizer.
        norms: The model's, if their statistics travel with this optimizer's gradients.
        watch: That of the script's losses; None if each batch counts by its party's weight alone.
    """

    def __init__(
        self,
        party: Party,
        number: int,
        optimizer: Optimizer,
        gradients: GradientsView,
        norms: CommonBatchNorm | None,
        watch: LossWatch | None = None,
        code: GradientCode | None = None,
    ) -> None:
        self._party = party
        self._number = number
        self.gradients = gradients
        layout = gradients.flat_layout.parameters
        self._layout = replace(layout, dtype=torch.promote_types(layout.dtype, torch.float32))
        self._norms = norms
        self._watch = watch
        self._code = code
        self._weights = BatchWeights(party, number)
        if norms is not None and watch is not None:
            norms.get_factor = self._find_running_factor
        self._sizes = [shape.numel() for _, shape, _ in layout.places]
        self._residual = gradients.template.new_zeros(layout.numel if code is None else 0, dtype=self._layout.dtype)
        self._stride = choose_stride(layout.numel)
        self._lengths: deque[float] = deque(maxlen=_REMEMBERED)
        self._rates = MeanRates(party, optimizer)
        self._has_clocks = False
        self._has_noted_passes = False
        self._has_noted_obstacle = False
        self.has_update = False
        """Whether the last exchange has given the optimizer any gradients."""
        self.has_overflow = False
        """Whether it has made them infinite instead, so that each party's `GradScaler` skips the step."""
        self.restart()

    def restart(self) -> None:
        """Forget all that the parties have computed alike, since one of them lacks it."""
        self._squares: Tensor | None = None
        self._unit = self._residual
        self._steps = 0
        self._mean_size = inf  # the root mean square of the last sum, over the root of the number of its terms
        self._agreement = Agreement(self._party.weight, self._party.max_gain)
        if self._norms is not None:
            self._norms.restart()

    @property
    def are_alike(self) -> bool:
        """Whether the parties have found that local steps would do, and gain more."""
        return self._agreement.are_alike and self._has_clocks and not self._party.keeps_rate

    def _find_running_factor(self) -> float:
        assert self._watch is not None
        loss = self._watch.peek(self._number)
        return self._weights.compare(loss.density) * loss.correction

    @torch.no_grad()
    def exchange(self, step: int, is_scaled: bool, scale: float = 1.0, loss: StepLoss | None = None) -> None:
        """Exchange the gradients of a step of the run.

        Args:
            is_scaled: Whether a `GradScaler` reads them; `scale` is its factor, if the parties' may differ.
            loss: That of a party's processes together, which have averaged their gradients.
        """
        if loss is None:
            loss = StepLoss() if self._watch is None else self._watch.take(self._number)
        whole = slice(0, self._layout.numel)
        own = self.gradients.read(whole, self._residual.new_empty(self._layout.numel))
        if loss.density == 0 and not self._party.keeps_steps:  # a mean over nothing may have a gradient of NaN
            own.zero_()
        if scale != loss.correction:
            own.div_(scale / loss.correction)
        is_fault = self._is_fault(own)
        summed = Summed(1)
        if self._squares is None:
            summed = self._begin_roll(own, loss.density, is_fault, is_scaled)
        self._tell_of_obstacle()
        mean = None
        if summed.parties:
            summed, mean = self._find_mean(own, loss.density, step, is_fault, is_scaled)
        elif self._norms is not None:
            self._norms.follow(None)
        self.has_update = mean is not None
        self.has_overflow = summed.has_overflow
        if self.has_update:
            self._party.note_sum(summed.parties)
        if mean is None:
            mean = own.fill_(inf if summed.has_overflow else 0.0)
        elif scale != 1:
            mean.mul_(scale)
        self.gradients.write_aggregate(whole, self._layout, mean, Marks.NOWHERE)
        if summed.numbers is not None:
            self.gradients.drop_unused([summed.numbers[-len(self._sizes) :] > 0])
        self.gradients.finish_writing()
        self.gradients.drop_dense_copies()

    def _tell_of_obstacle(self) -> None:
        """Say if batches can't count by their denominators; stop once these are seen to matter."""
        obstacle = self._weights.obstacle
        if not obstacle or self._watch is None:
            return
        if self._watch.has_varied:
            remedy = 'use `reduction="none"`, and take the mean over the rows'
            self._party.findings.require_accepted("own denominators", obstacle, remedy)
        elif not self._has_noted_obstacle and not self._number:
            self._party.log(obstacle)
        self._has_noted_obstacle = True

    def _is_fault(self, own: Tensor) -> bool:
        """Return whether a gradient is not finite, or further above the recent ones than `outlier_ratio` allows."""
        length = float(torch.linalg.vector_norm(own))
        if not isfinite(length):
            return True
        usual = max(self._lengths, default=0.0)
        self._lengths.append(length)
        return 0 < self._party.outlier_ratio**2 * usual < length

    def _begin_roll(self, own: Tensor, density: float | None, is_fault: bool, is_scaled: bool) -> Summed:
        """Begin with the mean size of each tensor's gradients, and agree on the weights."""
        lengths = torch.stack([torch.linalg.vector_norm(each) for each in own.split(self._sizes)]).cpu().double()
        sizes = lengths / lengths.new_tensor(self._sizes).clamp(min=1).sqrt()
        if self._code is not None:
            sizes = torch.cat([sizes, sizes.new_tensor(self._code.describe(own))])
        summed = self._party.sums.add(f"sizes {self._number}", sizes, None, 0.0, is_fault, is_scaled)
        if summed.numbers is None:
            return summed
        if not summed.numbers.any():  # as if all batches have only padding; that gives no unit
            return Summed(0)
        if not self._weights.agree(density):
            return Summed(0)
        if self._watch is not None:
            self._watch.joins_micro_batches = self._weights.is_agreed
        sums = summed.numbers.tolist()
        if self._code is not None:
            self._code.restart(sums[len(self._sizes) :])
        self._squares = torch.empty_like(own)
        for part, size in zip(self._squares.split(self._sizes), sums, strict=False):
            part.fill_((size / summed.parties) ** 2)
        self._unit = find_unit(self._squares, self._sizes)
        return Summed(summed.parties)

    def _find_mean(
        self, own: Tensor, density: float | None, step: int, is_fault: bool, is_scaled: bool
    ) -> tuple[Summed, Tensor | None]:
        party = self._party
        relative = self._weights.compare(density)
        sample = own[:: self._stride].clone()
        parts = self._describe(relative)
        if self._code is None:
            summed = self._add_rounded(torch.cat(parts), own, party.weight * relative, is_fault, is_scaled)
        else:
            summed = self._code.add(f"gradients {self._number}", torch.cat(parts), own, is_fault, is_scaled)
        if summed.numbers is None or summed.values is None:
            if self._norms is not None:
                self._norms.follow(None)
            return summed, None
        (weights, clocks), excess, measurements, rates, statistics, _ = summed.numbers.split(list(map(len, parts)))
        total_weight = self._weights.follow(float(weights), excess.tolist(), summed.parties)
        mean = summed.values.to(own).div_(total_weight or inf)
        self._steps += 1
        assert self._squares is not None
        follow_squares(self._squares, mean, self._steps + 1)
        self._unit = find_unit(self._squares, self._sizes)
        self._has_clocks = round(float(clocks)) == summed.parties
        self._agreement.follow((measurements / summed.parties).tolist(), summed.parties, step)
        of_mean = mean[:: self._stride]
        normalises = party.normalises(self._number)
        of_own = of_mean if is_fault else sample
        self._agreement.measure(of_own, of_mean, self._unit[:: self._stride], normalises, relative)
        self._rates.follow(rates.tolist())
        if self._norms is not None:
            self._norms.follow(statistics / weights)
        return summed, mean

    def _add_rounded(self, numbers: Tensor, own: Tensor, weight: float, is_fault: bool, is_scaled: bool) -> Summed:
        """Add up the weighted gradients, which travel in their unit."""
        values = torch.add(self._residual, own, alpha=weight).div_(self._unit)
        # With very different data, a party's gradient is far larger than the mean, which its error must not drown.
        size = min(codes.measure(values), self._mean_size)
        spacing = None if self._party.wants_exact else codes.choose_spacing(size, len(values))
        summed = self._party.sums.add(f"gradients {self._number}", numbers, values, spacing, is_fault, is_scaled)
        if summed.values is None:
            return summed
        if not is_fault:
            self._residual = values.mul_(self._unit)
        self._mean_size = codes.measure(summed.values) / sqrt(summed.parties)
        return summed._replace(values=summed.values.to(own).mul_(self._unit))

    def _describe(self, relative: float) -> list[Tensor]:
        """Return the parts of the exact numbers of a term."""
        party = self._party
        weight = 1.0 if party.sums.hides_weights else party.weight
        parts = [
            [weight * party.coverage, float(party.bears_gain)],
            self._weights.describe(relative),
            self._agreement.describe(),
            self._rates.describe(),
        ]
        tensors = [torch.tensor(each, dtype=torch.float64, device="cpu") for each in parts]
        statistics = tensors[0][:0] if self._norms is None else party.weight * self._norms.describe().double()
        return [*tensors, statistics, self.gradients.list_computed().double()]

    def get_factors(self) -> RateFactors:
        """Return the factors of the update that follows an exchange."""
        rates = self._rates.get()
        if not self._has_clocks or self._party.keeps_rate:
            return RateFactors(rates=rates)
        boost, gain = self._agreement.decide(self._party.normalises(self._number))
        self._note_passes(gain)
        return RateFactors(boost, rates=rates, gain=gain)

    def _note_passes(self, gain: float) -> None:
        """Say once how much more of the data the run takes than its clock counts."""
        if self._number or self._has_noted_passes or self._steps < _SETTLED_STEPS:
            return
        self._has_noted_passes = True
        parties = self._agreement.parties
        self._party.log(MORE_PASSES.format(parties=parties, gain=gain, passes=parties / gain))
