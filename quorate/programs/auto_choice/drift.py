"""Measures and limits how far the workers of `auto` drift apart, and how much gradient compression withholds.

Each worker keeps short random projections (sketches) of evenly spaced entries of its gradients, which preserve ratios
of norms and inner products in expectation. One small all-reduce of them gives three numbers:

- The systematic share of the drift. A worker's drift in a period is the sum of its gradients less the mean of all
  workers. Sampling noise is independent from period to period, whereas different data push a worker the same way each
  time. So the correlation of successive drifts is H z / (H z + s), for a period of H steps, gradient dissimilarity z
  and sampling variance s. The error of local SGD grows with H z + s (Woodworth, Patel and Srebro, "Minibatch vs local
  SGD for heterogeneous distributed learning", NeurIPS 2020). In a loop's stream, each worker's model adapts to its
  data until its gradients hide that. So its optimizer's steps are sketched instead; see `local_steps.skew`.
- The growth of the gradients: their squared norm at the workers' own parameters over that at the average. It is
  large if the learning rate is too high for a worker's share of the samples, also with identically distributed data.
- The lag of compression: the squared norm of all that error feedback holds back, over that of a step's gradient.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from math import sqrt
from typing import Self

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.flat_views import FlatView
from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.core.trees import Tree, leaf
from quorate.exchange.encoding.top_k import _prime_up_to
from quorate.programs.auto_choice.ways import (
    CAUTION,
    COMPRESSION_ERROR,
    DIFFERENT_DATA,
    LOW_RANK,
    PERIODS,
    UNSTABLE_STEPS,
    Way,
)
from quorate.programs.local_steps.skew import CHANCE, LAG, find_skew, is_clear

_WIDTH = 127  # entries of a sketch; a prime, so that the rows of a weight matrix don't fall on the same entries
_SAMPLED = 1 << 16  # entries of a large gradient that are sketched, at least; reading all would slow the steps
_KEPT = 8  # periods whose sketches are kept
_COMPARED = 4  # pairs of periods with updates, at most
SKETCH_BYTES = 4 * _WIDTH * (_KEPT + 1)
"""The size of the all-reduce of a check."""
_MAX_SYSTEMATIC = 0.5  # systematic drift over drift by sampling noise, at most
_MAX_GROWTH, _LOW_GROWTH = 2.5, 1.6  # of gradients: above the first, the period shrinks; below the second, it may grow
_MAX_LAG = 3.0  # steps; with 5 to 8, MNIST loses up to 0.8 points of accuracy
_FIRST_COMPRESSION = 2  # codecs of `LOW_RANK` that may be tried after the first check
_MAX_BOOST = 100.0
_BOOST = 1.42  # factor by which the learning rate of local steps may rise from one check to the next


@dataclass(frozen=True)
class Drift:
    """The drift metrics measured since the last check; see the module's docstring.

    Args:
        systematic: the fraction of the drift that sampling noise does not explain; None after too few periods.
        growth: the factor by which local steps increase the squared gradient norm; 1 without local steps.
        lag: the number of steps whose gradients compression holds back.
    """

    systematic: float | None = None
    growth: float = 1.0
    lag: float = 0.0

    @property
    def is_calm(self) -> bool:
        """Whether local steps are far from unstable."""
        return self.growth < _LOW_GROWTH

    @property
    def is_unstable(self) -> bool:
        """Whether local steps make the gradients too large."""
        return self.growth > _MAX_GROWTH


class DriftMonitor:
    """Keeps one worker's gradient sketches, from which the workers' `Drift` is measured.

    Args:
        like: a template of the parameters (d,).
        buffers: number of their last entries that are running statistics.
        state: the result of `state`; {} at the start.
    """

    def __init__(self, like: Tensor, buffers: int, state: Tree) -> None:
        """Draw the fixed random signs for gradient sketches, and restore the sketches from `state` if given."""
        self._entries = len(like) - buffers
        self._stride = _prime_up_to(self._entries // _SAMPLED)
        rows = -(-self._entries // self._stride) * (2 if like.is_complex() else 1) // _WIDTH
        bits = torch.empty(rows, dtype=torch.float32, device="cpu").bernoulli_(
            generator=Rand(0).fold("drift").generator()
        )
        self._signs = (2 * bits - 1).to(like.device)
        zeros = torch.zeros(_KEPT + 1, _WIDTH, dtype=torch.float32, device=like.device)
        # The sums of the gradients of the last periods; the last row belongs to the current period.
        self._sums = leaf(state, "sums").to(zeros) if state else zeros
        self._held_back = leaf(state, "held_back").to(zeros) if state else zeros[0].clone()
        # Squared norms: of the last gradient, and sums over the gradients just before and just after an average.
        self._norms = leaf(state, "norms").to(zeros) if state else zeros[0, :3].clone()
        counts: list[int] = leaf(state, "counts").tolist() if state else [0, 0]
        self._periods, self._steps = counts

    def state(self) -> Mapping[str, Tensor]:
        """Return this worker's state, to be committed."""
        counts = torch.tensor([self._periods, self._steps], device="cpu")
        return {"sums": self._sums, "held_back": self._held_back, "norms": self._norms, "counts": counts}

    def _sketch(self, gradient: Tensor) -> Tensor:
        """Return the sketch of a gradient (d,); zeros if it has overflowed, as its step is then skipped."""
        sketch = self._project(self._sample(gradient))
        return torch.where(sketch.isfinite().all(), sketch, 0.0)

    def _sample(self, values: Tensor) -> Tensor:
        """Return a copy of evenly spaced entries of a vector (d,)."""
        if isinstance(values, FlatView):
            return values.sample(self._stride, self._entries)
        return values[: self._entries : self._stride].clone(memory_format=torch.contiguous_format)

    def _project(self, x: Tensor) -> Tensor:
        """Return the sketch of a gradient's sampled entries."""
        if x.is_complex():
            x = torch.view_as_real(x).flatten()
        x = x.float()
        whole = len(self._signs) * _WIDTH
        sketch = (self._signs @ x[:whole].view(-1, _WIDTH)).float()
        sketch[: len(x) - whole] += x[whole:]
        return sketch

    def add_gradient(self, gradient: Tensor, step: int, period: int, *, averages: bool = True) -> None:
        """Record this worker's gradient (d,) of a step, counted from 0.

        Args:
            averages: whether the workers have equal parameters after each period.
        """
        sketch = self._sketch(gradient)
        norm, (last, before, after) = sketch.square().sum(), self._norms
        follows_average = averages and period > 1 and self._steps > 0 and step % period == 0
        self._norms = torch.stack([norm, before + last, after + norm] if follows_average else [norm, before, after])
        self._add_sketch(sketch, step, period)

    def _add_sketch(self, sketch: Tensor, step: int, period: int) -> None:
        self._steps += 1
        rows = [self._sums[:-1], (self._sums[-1] + sketch)[None]]
        if (step + 1) % period == 0:
            rows, self._periods = [rows[0][1:], rows[1], torch.zeros_like(rows[1])], self._periods + 1
        self._sums = torch.cat(rows)

    def begin_update(self, parameters: Tensor) -> None:
        """Note this worker's parameters (d,) before a step of its optimizer."""
        self._before = self._sample(parameters)

    def end_update(self, parameters: Tensor, step: int, period: int) -> None:
        """Record that step in place of its gradient."""
        change = self._sample(parameters).sub_(self._before)
        self._add_sketch(self._project(change).nan_to_num_(0.0, 0.0, 0.0), step, period)

    def add_aggregate(self, aggregate: Tensor, weight: float) -> None:
        """Record the compressed mean (d,) of the gradients of a step, in which this worker has the given weight."""
        self._held_back = self._held_back + weight * (self._sums[-2] - self._sketch(aggregate))

    def compare_with_average(self, gradient: Tensor) -> None:
        """Record the last batch's gradient (d,) at the averaged parameters, to measure gradient growth.

        This is needed with overlap, where workers compute no other gradient at the average.
        """
        last = self._norms[0]
        self._norms = torch.stack([last, last, self._sketch(gradient).square().sum()])

    def forget_sketches(self) -> None:
        """Begin anew."""
        self._sums = torch.zeros_like(self._sums)
        self._periods = self._steps = 0

    def forget_residual(self) -> None:
        """Reset the sketch of the compression residual, because the codec's state is reset."""
        self._held_back = torch.zeros_like(self._held_back)

    async def measure(self, node: Node, weight: float, seconds: float) -> tuple[Drift, float]:
        """Measure the drift by combining all workers' sketches in one all-reduce, and reset the sketches.

        Args:
            weight: this worker's weight in averages; 0 if it has not trained.
            seconds: this worker's mean step time.

        Returns:
            The drift, and the weighted mean of the seconds, both equal on all workers.
        """
        sums = self._sums[:-1]
        scalars = torch.cat(
            [
                _squares_and_successive_products(sums),
                self._norms[1:],
                sums.new_tensor([seconds, min(self._periods, _KEPT)]),
            ]
        )
        mine = torch.cat([weight * sums.flatten(), self._held_back, weight * scalars])
        total = (await node.all_reduce(mine)).cpu().double()
        self._sums, self._norms = torch.zeros_like(self._sums), torch.zeros_like(self._norms)
        self._periods = self._steps = 0
        means, held_back, rest = total.split([sums.numel(), _WIDTH, len(scalars)])
        of_mean = _squares_and_successive_products(means.view(_KEPT, _WIDTH))
        squares, products = (rest[:2] - of_mean).tolist()
        before, after, seconds, periods = rest[2:].tolist()
        periods, systematic = round(periods), None
        if periods >= 3:  # workers with equal gradients differ by rounding only
            differ = squares > 1e-4 * float(of_mean[0])
            systematic = min(1.0, max(0.0, products / squares * periods / (periods - 1))) if differ else 0.0
        lag = float(held_back.square().sum() / of_mean[0]) * periods if of_mean[0] > 0 else 0.0
        return Drift(systematic, before / after if after > 0 else 1.0, lag), seconds

    async def measure_updates(
        self, node: Node, weight: float, seconds: float, period: int, momentum: float
    ) -> tuple[Drift, float]:
        """Do the same as `measure`, if updates have been recorded."""
        periods = min(self._periods, _KEPT)
        distance = min(max(2, round(LAG / period)), periods - 1)
        count = periods - distance if distance > 1 and 2 * distance * period > LAG else 0
        first = self._sums[_KEPT - periods :][: min(count, _COMPARED)]
        pair = torch.stack([first.flatten(), self._sums[_KEPT - periods + distance :][: len(first)].flatten()])
        pair = functional.normalize(functional.pad(pair, (0, _COMPARED * _WIDTH - pair.shape[1])), eps=1e-30)
        mine = torch.cat([pair.flatten(), (pair @ pair.T).flatten(), pair.new_tensor([weight, bool(count), seconds])])
        total = (await node.all_reduce(weight * mine)).cpu().double()
        self.forget_sketches()
        means, products, rest = total.split([pair.numel(), 4, 3])
        own_share, has_periods, seconds = rest.tolist()
        if has_periods < 0.5:
            return Drift(), seconds
        (before, product), (_, now) = (products.view(2, 2) - means.view(2, -1) @ means.view(2, -1).T).tolist()
        if min(before, now, 1 - own_share) < 1e-4:  # equal steps, or a single worker
            return Drift(0.0), seconds
        lag = (distance - 0.5) * period
        return Drift(find_skew(product / sqrt(before * now), now / (1 - own_share), momentum, lag)), seconds


def _squares_and_successive_products(sums: Tensor) -> Tensor:
    """Return the sum of the rows' squared norms and that of the inner products of successive rows, as (2,)."""
    return torch.stack([sums.square().sum(), (sums[1:] * sums[:-1]).sum()])


@dataclass(frozen=True)
class Limits:
    """The limits on period, compression and learning rate boost within which `auto` does not harm model quality.

    Args:
        period: the longest allowed synchronisation period, in steps.
        compression: how many of the codecs of `LOW_RANK` are allowed.
        boost: the largest factor of an adaptive optimizer's learning rate in local steps.
        period_reason: why the period may not be longer, and `period_evidence` the value that was measured.
        lag: the lag of the last codec that was given up; 0 if there is none.
        growth: the growth of the gradients at the last check; 1 if the period was shortened for it.
        period_hold: the step before which the period does not grow, after it has been too long.
        compression_hold: the step before which compression does not increase, after it has been too strong.
        cycle: the longest period of streaming that the workers' data allow; it may exceed all of `PERIODS`.
        suspicion: the sum of the last measurements of the skew, while they may be chance; `suspected` counts them.
    """

    period: int = 1
    compression: int = 0
    boost: float = _BOOST
    period_reason: int = CAUTION
    period_evidence: float = 0.0
    lag: float = 0.0
    growth: float = 1.0
    period_hold: int = 0
    compression_hold: int = 0
    cycle: float = 0.0
    suspicion: float = 0.0
    suspected: float = 0.0

    def state(self) -> Tensor:
        """Return the limits as a float64 tensor, to be committed."""
        return torch.tensor(astuple(self), dtype=torch.float64, device="cpu")

    @classmethod
    def from_state(cls, state: Tensor) -> Self:
        """Restore the limits from the tensor that `state` returned."""
        period, compression, boost, reason, evidence, lag, growth, *rest = state.tolist()
        limits = cls(int(period), int(compression), boost, int(reason), evidence, lag, growth, *map(int, rest[:2]))
        return replace(limits, **dict(zip(("cycle", "suspicion", "suspected"), rest[2:], strict=False)))

    @property
    def skew(self) -> float:
        """The share of the drift that the data cause, if that is clear."""
        return self.period_evidence if self.period_reason == DIFFERENT_DATA and self.period_evidence > CHANCE else 0.0

    def weigh_skew(self, drift: Drift, workers: int) -> tuple[Drift, Limits]:
        """Turn a result of `measure_updates` into a verdict, or into a suspicion that further checks must decide."""
        if drift.systematic is None:
            return drift, self
        total = self.suspicion + drift.systematic
        count = self.suspected + 1
        skew = total / count
        if skew > CHANCE and not self.skew and not is_clear(skew, workers, count):
            return Drift(), replace(self, suspicion=total, suspected=count)
        return Drift(skew if skew > CHANCE else 0.0), replace(self, suspicion=0.0, suspected=0.0)

    def reason(self, faster: Way) -> tuple[int, float]:
        """Return the reason code for why a faster strategy is not allowed, and the measured value behind it."""
        if faster.period > self.period or (faster.streams and self.period == 1):
            return self.period_reason, self.period_evidence
        return (COMPRESSION_ERROR, self.lag) if self.lag else (CAUTION, 0.0)

    def optimistic_bounds(self, longest: int) -> tuple[int, int]:
        """Return the longest period and strongest compression that later checks may allow, on current evidence."""
        period = longest if self.period_reason == CAUTION else min(longest, self.period)
        return period, self.compression if self.lag else max(_FIRST_COMPRESSION, self.compression)

    def at_most(self, other: Limits) -> Limits:
        """Return the stricter of these and the other limits for each of period, compression and boost."""
        period, compression = min(self.period, other.period), min(self.compression, other.compression)
        return replace(self, period=period, compression=compression, boost=min(self.boost, other.boost))

    def adapt_to_drift(self, drift: Drift, way: Way, done: int, mixed: bool) -> Limits:
        """Return new limits, tightened or relaxed according to the drift measured under a strategy.

        Args:
            done: number of steps done.
            mixed: whether all workers draw from the same data, so that no drift is systematic.
        """
        limits = replace(self, growth=drift.growth)
        if way.overlap:  # a single batch is noisy evidence, so the check before it counts as much
            drift = replace(drift, growth=sqrt(drift.growth * max(1.0, self.growth)))
        return limits._adapt_period(drift, way, done, mixed)._adapt_compression(drift, way, done)

    def _adapt_period(self, drift: Drift, way: Way, done: int, mixed: bool) -> Limits:
        """Return limits whose period and boost are adapted to the measured gradient growth and systematic drift."""
        share = 0.0 if mixed else drift.systematic
        if not way.is_synchronous and drift.is_unstable and (share is None or share <= _MAX_SYSTEMATIC * (1 - share)):
            shorter, boost = _round_down_to_period(way.period / 2), max(1.0, self.boost / _BOOST)
            # The growth in the longer period is no evidence against the shorter one.
            limits = replace(self, period=shorter, boost=boost, growth=1.0, period_hold=3 * done)
            return replace(limits, period_reason=UNSTABLE_STEPS, period_evidence=drift.growth)
        if share is None:
            return self
        # Systematic drift over drift by noise is share / (1 - share), and grows in proportion to the period.
        cycle = way.drift_period * _MAX_SYSTEMATIC * (1 - share) / max(share, 1e-9)
        by_data = _round_down_to_period(cycle)
        may_grow = drift.is_calm and done >= self.period_hold
        longest = max(self.period, _round_down_to_period(max(PERIODS[1], 2 * way.period))) if may_grow else self.period
        limits = replace(self, period=min(by_data, longest), cycle=cycle if may_grow else min(cycle, self.cycle))
        if cycle < (max(way.period, PERIODS[1]) if way.streams else way.period):
            limits = replace(limits, period_hold=3 * done)
        if by_data <= longest:
            return replace(limits, period_reason=DIFFERENT_DATA, period_evidence=share) if share else limits
        if not drift.is_calm:
            return replace(limits, period_reason=UNSTABLE_STEPS, period_evidence=drift.growth)
        if not may_grow:
            return limits
        boost = min(self.boost * _BOOST, _MAX_BOOST) if not way.is_synchronous else self.boost
        return replace(limits, boost=boost, period_reason=CAUTION, period_evidence=0.0)

    def _adapt_compression(self, drift: Drift, way: Way, done: int) -> Limits:
        """Return limits whose compression level is adapted to the measured compression lag."""
        used = LOW_RANK.index(way.codec) + 1 if way.codec in LOW_RANK else 0
        if used and drift.lag > _MAX_LAG:
            return replace(self, compression=used - 1, lag=drift.lag, compression_hold=3 * done)
        if done < self.compression_hold:
            return self
        if used and 4 * drift.lag > _MAX_LAG:  # the next codec sends a quarter as much
            return replace(self, compression=used, lag=4 * drift.lag)
        return replace(self, compression=min(max(_FIRST_COMPRESSION, used + 1, self.compression), len(LOW_RANK)))


def _round_down_to_period(most: float) -> int:
    """Return the longest period in `PERIODS` that does not exceed `most` steps; at least 1."""
    return max(each for each in PERIODS if each <= max(1.0, most))


def longest_period(steps: int, workers: int) -> int:
    """Return the longest period with which local SGD keeps the convergence rate of synchronous SGD.

    It is of the order of sqrt(steps / workers): Stich, "Local SGD converges fast and communicates little", ICLR 2019,
    corollary 2.3.
    """
    return _round_down_to_period(max(sqrt(steps / workers), min(steps, PERIODS[1])))


def needed_boost(weights: Sequence[float]) -> float:
    """Return the learning rate factor with which an adaptive optimizer's local steps keep up with synchronous ones.

    The optimizer divides by the size of the gradient, most of which is noise. A worker with the share w of the samples
    thus takes steps that are sqrt(w) times as long, and they count with the weight w.
    """
    return 1 / sum(weight * sqrt(weight) for weight in weights)
