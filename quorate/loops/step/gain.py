"""Measures what a step with averaged or shared gradients is worth, and whether the parties' data differ at all.

A party's gradient differs from the mean by noise, and by a lasting part that its data cause. Only noise averages out
in a larger batch, so only noise may raise the rate. What changes from one step's difference to the next is noise. With
it, each party follows the momentum that one machine with the pooled data would have. The agreement of the rule is the
squared length of the mean's momentum over that of such a machine.

A small party's gradient has a small weight, and removes little noise. The agreement shows that by itself, so the rule
needs no sizes, which masks hide.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from math import sqrt

import torch
from torch import Tensor

from quorate.loops.node.replicas import Replicas
from quorate.loops.step.gradients_view import GradientsView
from quorate.programs.scaling import constants, rule
from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.measure import Measured

NUMBERS = 3
"""The length of the result of `Agreement.describe`."""
_WINDOW = 12  # steps whose differences are compared with each other; chance then gives a share of about 0.01
_WINDOWS = 3  # after which data that have seemed to differ are not judged again
# The lasting share of the differences up to which data are alike. Local steps add it up for about ten steps, as their
# momentum does, and it should then still be well below their noise.
_ALIKE = 0.02
_SIMILAR_WEIGHT = 1.5  # times the mean weight or its inverse; the rule for local steps takes its workers for equal
_NEWEST_SHARE = 0.05  # of the mean squares
_FLOOR = 0.1  # of a tensor's mean unit, since an entry without gradients, as of a rare token, may get one at any time
_LEAST_UNIT = 1e-4  # of the model's mean unit, for a tensor without any gradient so far
_SAMPLED = 4096  # entries, at least


def choose_stride(entries: int) -> int:
    """Return the distance of the sampled entries of a gradient."""
    return entries // _SAMPLED | 1


def follow_squares(squares: Tensor, mean: Tensor, count: int) -> None:
    """Add a mean gradient (d,) to the running mean of squares, which then has `count` terms."""
    squares.lerp_(mean.square(), max(_NEWEST_SHARE, 1 / count))


def find_unit(squares: Tensor, sizes: Sequence[int]) -> Tensor:
    """Return the usual size of each entry (d,), given its mean square, and the lengths of the tensors."""
    unit = squares.sqrt()
    least = _LEAST_UNIT * unit.mean() + torch.finfo(unit.dtype).tiny ** 0.5
    for part in unit.split(list(sizes)):
        part += _FLOOR * part.mean() + least
    return unit


class Agreement:
    """Follows a sample of the entries of one optimizer's gradients.

    Args:
        weight: That of this party, relative to the mean.
    """

    def __init__(self, weight: float, max_gain: float | None) -> None:
        self._weight = weight
        self._state = rule.State()
        self._conditions = rule.Conditions(efforts=(Effort(),), max_gain=max_gain)
        self._steps = 0
        self._signs = random.Random(0)
        self._window_squares = 0.0
        self._window_density = 0.0
        self._numbers = [0.0] * NUMBERS
        self._lasting: list[float] = []
        self.are_alike = False
        """Whether the parties' data have been found to be alike; all parties find that in the same step."""
        self.forget_entries()

    def forget_entries(self) -> None:
        """Begin a sample of other entries."""
        self._difference: Tensor | None = None
        self._momenta = torch.zeros(2, 1, device="cpu")  # of the mean, and of one machine
        self._window = torch.zeros(1, device="cpu")

    @property
    def parties(self) -> int:
        """The number of parties in the last step."""
        return len(self._conditions.efforts)

    def describe(self) -> Sequence[float]:
        """Return this party's measurements of the last step, which are to be averaged over the parties."""
        return self._numbers

    def follow(self, means: Sequence[float], parties: int, step: int) -> None:
        """Take the mean of the parties' results of `describe`, in a step of the run."""
        of_mean, of_one, lasting = means
        self._conditions = self._conditions._replace(efforts=(Effort(),) * parties, steps=step)
        if of_one > 0:
            # The rule expects the squared length of changes that were made with its factors.
            decision = rule.decide(self._state, self._conditions)
            square = of_one * (decision.boost * decision.stretch) ** 2
            measured = Measured(min(1.0, of_mean / of_one), square, parties)
            self._state = rule.update(self._state, self._conditions, 0, measured, 1.0)
        is_early = step <= 2 * _WINDOWS * _WINDOW  # later on, noise may hide a difference that still does harm
        if self._steps and self._steps % _WINDOW == 0 and len(self._lasting) < _WINDOWS and is_early:
            self._lasting.append(lasting)
            self.are_alike |= sum(self._lasting) / len(self._lasting) < _ALIKE

    def measure(self, own: Tensor, mean: Tensor, unit: Tensor, normalises: bool, density: float) -> None:
        """Compare samples (k,) of this party's gradient and of the mean.

        Args:
            normalises: Whether the optimizer divides each entry by its usual size, for which `unit` stands.
            density: The batch's denominator for each row, relative to the usual one.
        """
        own, mean, unit = torch.stack([own, mean, unit]).cpu().double()
        own = mean.lerp(own, density)  # a batch moves a joined batch's gradient in proportion to its denominator
        self._window_density += density / _WINDOW
        before, self._difference = self._difference, own - mean
        if before is not None:
            sign = self._signs.choice((-1, 1))  # or successive ones would cancel in the momentum
            own = mean.add(self._difference - before, alpha=sign / sqrt(2))
        decay = constants.FITTED.momentum
        self._momenta = decay * self._momenta + (1 - decay) * torch.stack([mean, own])
        steps = self._momenta / unit if normalises else self._momenta
        of_mean, of_one = steps.square().sum(1).tolist()
        self._steps += 1
        self._numbers = [of_mean, self._weight * of_one, self._measure_lasting_share(self._difference / unit)]

    def _measure_lasting_share(self, difference: Tensor) -> float:
        """Return the mean correlation of the differences in a window at its end, and otherwise 0."""
        self._window = self._window + difference
        self._window_squares += float(difference.square().sum())
        if self._steps % _WINDOW:
            return 0.0
        squares = self._window_squares
        products = float(self._window.square().sum()) - squares
        self._window = torch.zeros_like(self._window)
        self._window_squares = 0.0
        density = self._window_density
        self._window_density = 0.0
        if not all(1 / _SIMILAR_WEIGHT <= each <= _SIMILAR_WEIGHT for each in (self._weight, density)):
            return float(self.parties)
        return products / (_WINDOW - 1) / squares if squares else 0.0

    def decide(self, normalises: bool) -> tuple[float, float]:
        """Return the factor of the learning rate, and the gain."""
        return rule.decide_for_gradients(self._state, self._conditions, normalises)


class AveragedGain:
    """Applies `Agreement` to plain averages, whose measurements need a message of their own."""

    def __init__(self, workers: int, normalises: bool, max_gain: float | None) -> None:
        self._workers = workers
        self._normalises = normalises
        self._agreement = Agreement(1.0, max_gain)
        self._own = torch.zeros(0, device="cpu")
        self._squares = self._own
        self._steps = 0

    def sample(self, gradients: GradientsView) -> None:
        """Copy a sample of this process's gradients, before they are averaged."""
        entries = gradients.flat_layout.parameters.numel
        self._own = gradients.sample(choose_stride(entries), entries).real.float()

    def measure(self, gradients: GradientsView, processes: Replicas) -> None:
        """Compare that with the average; all processes must call this, also those of a sharded model."""
        own = self._own
        self.sample(gradients)
        both = torch.stack([own, self._own]).cpu()
        own, mean = torch.where(both[1].isfinite().all(), both, 0.0).unbind()  # a `GradScaler` skips such a step
        if len(self._squares) != len(mean):  # other parameters are trained now
            self._squares = torch.zeros_like(mean)
            self._agreement.forget_entries()
        self._steps += 1
        follow_squares(self._squares, mean, self._steps)
        self._agreement.measure(own, mean, find_unit(self._squares, [len(mean)]), self._normalises, 1.0)
        columns = zip(*processes.gather_floats(self._agreement.describe()), strict=True)
        self._agreement.follow([sum(each) / self._workers for each in columns], self._workers, self._steps)

    def decide(self) -> tuple[float, float]:
        """Return the factor of the learning rate, and the gain."""
        return self._agreement.decide(self._normalises)
