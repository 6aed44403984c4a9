"""How long streamed steps are: the more the workers' changes differ, the more their mean is lengthened.

A worker's learning rate suits the noise of its own batches. The mean of several changes has less noise, and is shorter
for that reason. The agreement tells by how much: it is the squared length of the mean of their directions, from 1 if
they are parallel to 1 / n if they are independent.

A rate that is too high shows in two ways. If the common model oscillates, all workers see that alike. So their
agreement rises, and the rate falls back to the user's. If their own models oscillate around it, their changes grow
longer and longer. The rate is then halved until that ends, and recovers slowly. Muon's steps have a fixed length,
and show neither. So their mean is only made as long as one worker's change, which is never more than one machine risks.

Alternatives were tried on small GPTs, CNNs and MLPs. Late gradients with one common Adam gained about as much as this
rate, but need five copies of the model and Adam's state. Predicting a change from the last one gained nothing, and
neither did a rate for each entry.

Sources: a gain from the variance between workers is from Johnson, Agrawal, Gu and Guestrin, "AdaScale SGD", ICML 2020;
a server's step size from their changes, from Jhunjhunwala, Wang and Joshi, "FedExP", ICLR 2023.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, log, log2
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.programs._local_steps.change_buckets import ChangeBucket

LARGEST_BOOST = 32.0
FRESH_AGE = 2.0
"""The age of changes, in steps, below which a clock runs no faster."""
_NO_CEILING = 4 * LARGEST_BOOST
# With 0.5, the mean is as long as one change; with 1, it is their sum, which long cycles don't survive.
_POWER, _UNWATCHED_POWER = 0.7, 0.5
# A script with a clock ends sooner by the boost. Fresh changes that are all noise bear nearly their sum.
_STALE_POWER = 0.55
_NOISE_POWER, _SIGNAL_POWER = 0.98, 0.84  # of four workers; two have 1, and eight or more lack twice as much
_LONG_RUN, _LONG_RUN_POWER = 1000, 0.06  # rounds, and what they add: the model then changes little from step to step
_LEAST_CLOCK_STRETCH = 1.05  # below 1, the mean would be extrapolated, and gradients be computed behind the model
_MEMORY, _CLOCK_MEMORY = 0.95, 0.8  # of the agreement, in each step; a step with a clock stands for several
# A worker's own model runs at the raised rate, too, which only frequent averages make safe.
_LOCAL_BOOST, _LOCAL_BOOST_AT_AGE_ONE = 1.5, 10.0
_EXPLOSION = 9.0  # times the usual squared length of a change
_FIRST_STEPS, _FIRST_EXPLOSION = 32, 400.0  # the same while an optimizer's momentum builds up
_USUAL_STEPS = 100  # over which lengths are averaged
_RECOVERY = 200  # steps after which a halved rate has doubled
_LEAST_FACTOR = 0.25  # late averages may oscillate at a rate that one machine bears
_HOLD = 4  # rounds until a halved rate shows in the changes


def measure_agreement(bucket: ChangeBucket, terms: Sequence[tuple[Message, float, StepContext]]) -> Tensor:
    """Return a bucket's weighted agreement and its weight (2,), which add up over buckets.

    Only directions and the median length count, so that a liar has no more influence than its share.

    Args:
        terms: The workers' changes, each with its weight and the context of its encoding.
    """
    rows, stride = bucket.sample(terms)
    rows = rows.cpu().double()
    lengths = torch.linalg.vector_norm(rows, dim=1)
    weights: Tensor = torch.tensor([weight for _, weight, _ in terms], dtype=torch.float64, device="cpu") * (
        lengths > 0
    )
    if not weights.any():
        return weights.new_zeros(2)
    mean = (rows * (weights / weights.sum() / lengths).nan_to_num_(0.0)[:, None]).sum(0)
    agreement = torch.linalg.vector_norm(mean).square().clamp(min=(weights / weights.sum()).square().sum())
    weight = stride * lengths.median().square()
    return torch.stack([agreement * weight, weight])


class _Length(NamedTuple):
    """What is known of the length of one fragment's changes.

    Args:
        usual: The moving average of the logarithm of its square, without this rule's factors.
        last: Its last square.
        rate: The user's learning rate at that time.
    """

    usual: float = 0.0
    last: float = 0.0
    rate: float = 0.0
    rounds: float = 0


class RateControl:
    """Sets the factors of the learning rate, from the rounds that it is told of.

    Args:
        largest: The limit of `boost`.
    """

    def __init__(self, largest: float = LARGEST_BOOST) -> None:
        self._largest = largest
        self.has_fixed_length = False
        """Whether the optimizer's steps are equally long for all gradients."""
        self.clock_workers = 0
        """The number of workers, if their script skips the steps that the boost saves; otherwise 0."""
        self._agreement = 1.0
        self._rounds = 0.0
        self._ceiling = _NO_CEILING  # of both factors, after an instability
        self._held_until = 0.0
        self._rhythm = (1, 1)
        self._lengths = [_Length()]
        self._age = 1.5
        self._lookahead = 0.0

    def set_rounds(self, fragments: int, interval: int, overlap: int, lookahead: float) -> None:
        """Take the settings of `streaming_sgd`."""
        if (fragments, interval) != self._rhythm:
            self._rhythm = (fragments, interval)
            self._lengths = [_Length()] * fragments
        self._age = fragments * interval / 2 + overlap
        self._lookahead = lookahead

    def assume_boost(self, boost: float) -> None:
        """Continue from the result of rounds that are no longer known."""
        power = 1.0 if self.clock_workers else self._power  # the highest, so that the boost does not rise
        self._agreement = min(1.0, boost ** (-1 / power))
        if boost < 1:
            self._ceiling = boost

    @property
    def _power(self) -> float:
        if self.has_fixed_length:
            return _UNWATCHED_POWER
        if self.clock_workers < 2:
            return _POWER
        noise = min(1.0, -log(self._agreement) / log(self.clock_workers))  # 1 for independent changes
        of_four = _SIGNAL_POWER + noise**3 * (_NOISE_POWER - _SIGNAL_POWER)
        fresh_power = 1 - (1 - of_four) * min(2.0, log2(self.clock_workers / 2))
        power = _STALE_POWER + min(1.0, FRESH_AGE / self._age) * (fresh_power - _STALE_POWER)
        return min(1.0, power + _LONG_RUN_POWER * min(1.0, self._rounds / _LONG_RUN))

    @property
    def boost(self) -> float:
        """The factor of the learning rate with which the common model moves."""
        return float(min(max(1.0, self._agreement**-self._power), self._largest, self._ceiling))

    @property
    def stretch(self) -> float:
        """The further factor of local steps: the lookahead, less the part of the boost that they can't bear."""
        ahead = 1 + self._lookahead / self._age
        local_boost = max(_LOCAL_BOOST, _LOCAL_BOOST_AT_AGE_ONE / self._age**2)
        stretch = ahead * min(1.0, local_boost / self.boost)
        if self.clock_workers:
            stretch = max(stretch, _LEAST_CLOCK_STRETCH)
        return min(stretch, self._ceiling / self.boost)

    def add(self, fragment: int, measured: Sequence[Tensor], rate: float) -> None:
        """Take a round's results of `measure_agreement`; `rate` is proportional to the user's learning rate."""
        pairs = [each.tolist() for each in measured]
        square = sum(each[1] for each in pairs)
        if not 0 < square < inf:  # nothing has changed
            return
        interval = self._rhythm[1]
        factor = self.boost * self.stretch
        self._ceiling = min(_NO_CEILING, self._ceiling * 2 ** min(1.0, interval / _RECOVERY))
        explodes = rate > 0 and self._explodes(fragment, square, factor, rate)
        if explodes and self._rounds >= self._held_until:
            self._ceiling = max(_LEAST_FACTOR, factor / 2)
            self._held_until = self._rounds + _HOLD
        agreement = sum(each[0] for each in pairs) / square
        memory = _CLOCK_MEMORY if self.clock_workers else _MEMORY
        share = max(1 - memory**interval, 1 / (self._rounds + 2))
        if agreement > (1 + self._agreement) / 2:  # an oscillation may grow faster than the average follows
            share = max(share, 0.5)
        self._agreement += share * (agreement - self._agreement)
        self._rounds += 1

    def _explodes(self, fragment: int, square: float, factor: float, rate: float) -> bool:
        """Note the squared length of a fragment's changes, and return whether it is far too large and still grows."""
        before = self._lengths[fragment]
        value = log(square) - 2 * log(factor)
        usual = value  # the first change covers only a part of a cycle
        if before.rounds > 1:
            usual = before.usual + 2 * max(0.0, log(rate / before.rate))  # a falling rate shows only later
        cycle = self._rhythm[0] * self._rhythm[1]
        share = max(min(cycle / _USUAL_STEPS, 0.1), 1 / (before.rounds / 2 + 1))
        self._lengths[fragment] = _Length(usual + share * (value - usual), square, rate, before.rounds + 1)
        limit = _EXPLOSION if before.rounds * cycle >= _FIRST_STEPS else _FIRST_EXPLOSION
        return value - usual > log(limit) and square > before.last

    def state(self) -> Tensor:
        """Return all that it has learned."""
        lengths = [number for each in self._lengths for number in each]
        numbers = [self._agreement, self._rounds, self._ceiling, self._held_until, *self._rhythm]
        return torch.tensor([*numbers, self.has_fixed_length, *lengths], dtype=torch.float64, device="cpu")

    def load_state(self, state: Tensor) -> None:
        """Continue from the result of `state`."""
        self._agreement, self._rounds, self._ceiling, self._held_until, fragments, interval = state[:6].tolist()
        self._rhythm = (int(fragments), int(interval))
        self.has_fixed_length = bool(state[6])
        self._lengths = [_Length(*each) for each in state[7:].view(int(fragments), -1).tolist()]
