"""How long streamed steps are: the more the workers' changes differ, the more their mean is lengthened.

A worker's learning rate suits the noise of its own batches. The mean of several changes has less noise, and is shorter
for that reason. The agreement tells by how much: it is the squared length of the mean of their directions, from 1 if
they are parallel to 1 / n if they are independent.

A rate that is too high shows in two ways. If the common model oscillates, all workers see that alike. So their
agreement rises, and the rate falls back to the user's. If their own models oscillate around it, their changes grow
longer and longer. The rate is then halved until that ends, and recovers slowly. Muon's steps have a fixed length,
and show neither. So their mean is only made as long as one worker's change, which is never more than one machine risks.

With a clock, workers may be unequal. The agreement then gives the correlation of two workers' changes, without the
codec's error. A late change repeats what the others have corrected since, which makes the model oscillate. So it counts
only as far as changes are noise.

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
LONGEST_SKEWED_CYCLE = 2
"""The longest cycle in which the drift of different data can be corrected."""
_NO_CEILING = 4 * LARGEST_BOOST
# With 0.5, the mean is as long as one change; with 1, it is their sum, which long cycles don't survive.
_POWER, _UNWATCHED_POWER = 0.7, 0.5
# A script with a clock ends sooner by the boost. Fresh changes that are all noise bear nearly their sum.
_STALE_POWER = 0.55
_NOISE_POWER, _SIGNAL_POWER = 0.98, 0.84  # of four workers; two have 1, and eight or more lack twice as much
# In a long run, the model changes slowly. That adds to the power, and up to three times as much for old changes.
_LONG_RUN, _LONG_RUN_AGES, _LONG_RUN_POWER = 1000, 100, 0.06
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
_FITTED_SHARE = 0.58  # of a weak correlation, for which the clock's powers were fitted
_HALF_TRUST = 0.4  # the correlation times the lag at which a late change counts half
_LEAST_CORRELATION = 0.015  # even noise is out of date at last
_SHORTEST = 0.15  # of a local step, with different data
_LARGEST_SKEWED_BOOST = 1.4  # such steps no longer damp an oscillation
# Young models that are averaged rarely learn different features, the more so at a raised rate. It then rises slowly.
_OLD, _AGE_FOR_A_CYCLE = 24.0, 2.5
_SPARE = 0.95  # the share of the boost that remains without spare workers


class Effort(NamedTuple):
    """How a worker takes part.

    Args:
        speed: The share of the run's steps that it makes.
        lag: The steps by which its changes are older than those of the fastest workers.
    """

    speed: float = 1.0
    lag: float = 0.0


class Measured(NamedTuple):
    """The changes of a round.

    Args:
        square: The squared length of a typical one; 0 if nothing has changed.
        workers: Their number, or that of equally weighted ones with the same noise; 0 for all workers.
    """

    agreement: float
    square: float
    workers: float = 0.0

    @classmethod
    def add_up(cls, results: Sequence[Tensor], workers: float = 0.0) -> Measured:
        """Combine the results of `measure_agreement`."""
        pairs = [each.tolist() for each in results]
        square = sum(each[1] for each in pairs)
        if not 0 < square < inf:
            return cls(1.0, 0.0, workers)
        return cls(sum(each[0] for each in pairs) / square, square, workers)


def find_trust(correlation: float, lag: float) -> float:
    """Return the weight of a late change, relative to that of a fresh one."""
    return 1 / (1 + ((correlation + _LEAST_CORRELATION) * lag / _HALF_TRUST) ** 2)


def find_clock_boost(correlation: float, workers: float, age: float, steps: float = 0.0) -> float:
    """Return the factor of the learning rate that workers with a clock bear, after a number of steps."""
    if workers <= 1:
        return 1.0
    agreement = _find_agreement(correlation, workers)
    noise = min(1.0, -log(agreement) / log(workers))  # 1 for independent changes
    of_four = _SIGNAL_POWER + noise**3 * (_NOISE_POWER - _SIGNAL_POWER)
    fresh_power = 1 - (1 - of_four) * min(2.0, max(0.0, log2(workers / 2)))
    freshness = min(1.0, FRESH_AGE / age)
    power = _STALE_POWER + freshness * (fresh_power - _STALE_POWER)
    power += _LONG_RUN_POWER * (3 - 2 * freshness) * min(1.0, steps / max(_LONG_RUN, _LONG_RUN_AGES * age))
    return float(agreement ** -min(1.0, power))


def _find_agreement(correlation: float, workers: float) -> float:
    return correlation + (1 - correlation) / workers


def _find_correlation(agreement: float, workers: float) -> float:
    if workers <= 1:
        return 1.0
    return min(1.0, max(0.0, (agreement * workers - 1) / (workers - 1)))


def measure_agreement(
    bucket: ChangeBucket, terms: Sequence[tuple[Message, float, StepContext]], is_unsigned: bool = False
) -> Tensor:
    """Return a bucket's weighted agreement and its weight (2,), which add up over buckets.

    Only directions and the median length count, so that a liar has no more influence than its share.

    Args:
        terms: The workers' changes, each with its weight and the context of its encoding.
        is_unsigned: Whether a change that is opposite to the first one agrees with it.
    """
    rows, stride = bucket.sample(terms)
    rows = rows.cpu().double()
    if is_unsigned:
        rows = torch.where((rows @ rows[0] < 0)[:, None], -rows, rows)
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
        self.efforts: Sequence[Effort] = ()
        """That of each worker, if their script skips the steps that the boost saves."""
        self.fidelity: float | None = None
        """See `get_fidelity`; None if the rounds are no stream."""
        self.skew = 0.0
        """The share of the workers' differences that lasts, since their data differ."""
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
        power = 1.0 if self.efforts else self._power  # the highest, so that the boost does not rise
        self._agreement = min(1.0, boost ** (-1 / power))
        if boost < 1:
            self._ceiling = boost

    @property
    def _power(self) -> float:
        return _UNWATCHED_POWER if self.has_fixed_length else _POWER

    @property
    def _size(self) -> float:
        """The number of workers at full speed to which the agreement refers."""
        return sum(each.speed for each in self.efforts)

    @property
    def _correlation(self) -> float:
        return _find_correlation(self._agreement, self._size)

    def trust(self, lag: float) -> float:
        """Return the present result of `find_trust`."""
        return find_trust(self._correlation, lag)

    def _list_worths(self) -> list[float]:
        correlation = self._correlation
        return [each.speed * find_trust(correlation, each.lag) for each in self.efforts]

    @property
    def worth(self) -> float:
        """The number of fast workers that all together stand for; 0 without a clock."""
        return sum(self._list_worths())

    @property
    def boost(self) -> float:
        """The factor of the learning rate with which the common model moves."""
        return min(self._find_boost(self.worth), self._ceiling)

    def _find_boost(self, worth: float) -> float:
        agreement = _find_agreement(self._correlation, worth) if worth else self._agreement
        if self.skew:  # only the rest of their differences is noise
            agreement /= agreement + (1 - self.skew) * (1 - agreement)
        boost = agreement**-self._power
        if worth and not self.has_fixed_length:
            boost = find_clock_boost(
                _find_correlation(agreement, worth), worth, self._age, self._rounds * self._rhythm[1]
            )
            cycles = self._rounds / self._rhythm[0]
            boost **= min(1.0, (1 + cycles) / (1 + max(0.0, self._age - _OLD) / _AGE_FOR_A_CYCLE))
        if self.skew:
            boost = min(boost, _LARGEST_SKEWED_BOOST)
        return float(min(max(1.0, boost), self._largest))

    def list_spare_workers(self) -> list[int]:
        """Return the positions in `efforts` of the weakest workers, if together they add next to nothing."""
        worths = self._list_worths()
        left = sum(worths)
        least = _SPARE * self._find_boost(left)
        spare = []
        for number in sorted(range(len(worths)), key=lambda each: (worths[each], -each))[:-1]:
            left -= worths[number]
            if self.skew or self._find_boost(left) < least:  # different data are needed in any case
                break
            spare.append(number)
        if 4 * len(spare) < len(worths):  # a few of many equal workers never add much
            spare = [each for each in spare if worths[each] < 0.5]
        return sorted(spare)

    @property
    def stretch(self) -> float:
        """The further factor of local steps: the lookahead, less the part of the boost that they can't bear."""
        ahead = 1 + self._lookahead / self._age
        local_boost = max(_LOCAL_BOOST, _LOCAL_BOOST_AT_AGE_ONE / self._age**2)
        stretch = ahead * min(1.0, local_boost / self.boost)
        if self.efforts:
            stretch = max(stretch, _LEAST_CLOCK_STRETCH)
        stretch = min(stretch, self._ceiling / self.boost)
        return stretch * self._shortening

    @property
    def _shortening(self) -> float:
        """The factor that keeps the models of workers with different data close to the common one."""
        if self._rhythm[0] * self._rhythm[1] > LONGEST_SKEWED_CYCLE:  # such old gradients would oscillate
            return 1.0
        return _SHORTEST if self.skew else 1.0

    def add_round(self, fragment: int, measured: Measured, rate: float) -> None:
        """Take a round; `rate` is proportional to the user's learning rate."""
        square = measured.square
        if not square:
            return
        interval = self._rhythm[1]
        factor = self.boost * self.stretch
        self._ceiling = min(_NO_CEILING, self._ceiling * 2 ** min(1.0, interval / _RECOVERY))
        explodes = rate > 0 and self._explodes(fragment, square, factor, rate)
        if explodes and self._rounds >= self._held_until:
            self._ceiling = max(_LEAST_FACTOR, factor / self._shortening / 2)
            self._held_until = self._rounds + _HOLD
        agreement = self._convert_agreement(measured) if self.efforts else measured.agreement
        memory = _CLOCK_MEMORY if self.efforts else _MEMORY
        share = max(1 - memory**interval, 1 / (self._rounds + 2))
        if agreement > (1 + self._agreement) / 2:  # an oscillation may grow faster than the average follows
            share = max(share, 0.5)
        self._agreement += share * (agreement - self._agreement)
        self._rounds += 1

    def _convert_agreement(self, measured: Measured) -> float:
        """Return the agreement of all workers, given that of the decoded changes of some."""
        workers = measured.workers or self._size
        if workers < 1.1:  # a single change says nothing
            return self._agreement
        correlation = _find_correlation(measured.agreement, workers)
        if self.fidelity is not None:
            exact = min(1.0, correlation / self.fidelity)
            correlation = exact * (_FITTED_SHARE + (1 - _FITTED_SHARE) * exact**8)
        return _find_agreement(correlation, max(1.0, self._size))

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
