"""`update` takes the measurement of a round, and `decide` gives the factors; the package has the equations."""

from __future__ import annotations

from math import cbrt, inf, sqrt
from statistics import fmean
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.programs.scaling import constants, without_clock
from quorate.programs.scaling.explosions import ROUGH_LIMIT, Ceiling, Length, add_length
from quorate.programs.scaling.lateness import Effort, find_trust
from quorate.programs.scaling.measure import Measured, find_correlation
from quorate.programs.scaling.rounds import Rounds

_FEWEST_COMPARED = 1.1  # changes; a single one says nothing, and nearly so does one that has most of the weight
_STORED = 7  # numbers of a state before its lengths


class Conditions(NamedTuple):
    """All that the rule is told, and does not measure.

    Args:
        efforts: That of each worker, if their script has a clock; otherwise none.
        steps: Those that the workers have done.
        has_fixed_length: Whether the optimizer's steps are equally long for all gradients.
        warms_up: Whether they grow by themselves, so that their growth shows no instability.
        fidelity: The share of a correlation that the codec keeps.
        skew: The share of the workers' differences that lasts, since their data differ.
        largest: The transport's limit of the boost.
        max_gain: The user's limit, if any.
        processes: For each worker, the processes whose own steps it averages after each step; () if each has one.
    """

    rounds: Rounds = Rounds(fragments=1)
    efforts: tuple[Effort, ...] = ()
    steps: int = 0
    has_fixed_length: bool = False
    warms_up: bool = False
    fidelity: float = 1.0
    skew: float = 0.0
    largest: float = constants.LARGEST_BOOST
    max_gain: float | None = None
    processes: tuple[float, ...] = ()

    @property
    def mean_processes(self) -> float:
        """The processes of a typical worker."""
        return fmean(self.processes or (1,))

    def list_worths(self, risk: float) -> list[float]:
        """Return the fast processes that each worker stands for."""
        counts = self.processes or (1,) * len(self.efforts)
        pairs = zip(counts, self.efforts, strict=True)
        return [count * each.speed * find_trust(risk, each.lag) for count, each in pairs]

    @property
    def limit(self) -> float:
        """The lowest of the limits of the boost."""
        skewed = 1.0 if self.skew else inf  # local steps on different data don't average out
        return min(self.largest, self.max_gain or inf, skewed)


class State(NamedTuple):
    """All that the rule has measured.

    Args:
        correlation: Its moving average, with a clock; without one, `agreement` is kept.
        rhythm: The fragments and the interval to which the `lengths` of the fragments belong.
    """

    correlation: float = 1.0
    agreement: float = 1.0
    rounds: float = 0.0
    ceiling: Ceiling = Ceiling()
    rhythm: tuple[int, int] = (1, 1)
    lengths: tuple[Length, ...] = (Length(),)


class Decision(NamedTuple):
    """The factors of the next step.

    Args:
        boost: That of the learning rate with which the common model moves, and so the steps that a step is worth.
        stretch: The further one of local steps, by which the mean change is divided.
        worth: The number of fast workers that all together stand for; 0 without a clock.
        risk: The inverse of the gain that any number of workers could reach.
        has_exploded: Whether the rate has had to be halved at any time.
    """

    boost: float = 1.0
    stretch: float = 1.0
    worth: float = 0.0
    risk: float = 1.0
    has_exploded: bool = False

    def trust(self, lag: float) -> float:
        """Return the weight of a late change, relative to that of a fresh one."""
        return find_trust(self.risk, lag)


def find_drift_age(age: float, processes: float) -> float:
    """Return the age at which the models of single processes would have drifted as far as the means of several."""
    return min(age, constants.FRESH_AGE + (age - constants.FRESH_AGE) / processes)


def find_risk(correlation: float, age: float, steps: float) -> float:
    """Return the risk of the step that follows a number of steps."""
    fitted = constants.FITTED
    return min(1.0, fitted.caution * (correlation + fitted.drift * sqrt(age) / cbrt(steps + 1)))


def find_gain(risk: float, worth: float) -> float:
    """Return the steps of one machine that a step of all workers is worth."""
    noise = 1 / max(1.0, worth) ** 2
    return 1 / sqrt(noise + (1 - noise) * risk**2)


def find_ageing(age: float) -> float:
    """Return the correlation of changes with an age, relative to that of fresh ones."""
    return float(max(1.0, age / constants.FRESH_AGE) ** constants.CORRELATION_GROWTH)


def decide(state: State, conditions: Conditions) -> Decision:
    """Return the factors of the next step."""
    fitted = constants.FITTED
    rounds = conditions.rounds
    largest = min(conditions.limit, state.ceiling.factor)
    if conditions.efforts:
        counted = fitted.fixed_length if conditions.has_fixed_length else 1.0
        age = find_drift_age(rounds.age, conditions.mean_processes)
        risk = find_risk(counted * state.correlation, age, conditions.steps)
        worth = sum(conditions.list_worths(risk))
        boost = min(find_gain(risk, worth), largest)
        ahead = max(rounds.lookahead, fitted.lookahead) * (1 - fitted.momentum**conditions.steps)
        stretch = 1 + ahead / (rounds.age * max(1.0, boost))
    else:
        risk = 1.0
        worth = 0.0
        boost = without_clock.find_boost(state.agreement, conditions.has_fixed_length)
        boost = min(max(1.0, boost), largest)
        stretch = without_clock.find_stretch(boost, rounds)
    stretch = min(stretch, state.ceiling.factor / boost)
    return Decision(boost, stretch, worth, risk, state.ceiling.held_until > 0)


def decide_for_gradients(state: State, conditions: Conditions, normalises: bool) -> tuple[float, float]:
    """Return the factor of the learning rate and the gain of a step with averaged gradients.

    Args:
        normalises: Whether the optimizer divides by the size of the gradients. Their mean is shorter than one of them,
            which already lengthens its steps by the root of the gain.
    """
    gain: float = max(1.0, decide(state, conditions).boost) ** constants.FITTED.averaged_power
    return sqrt(gain) if normalises else gain, gain


def update(state: State, conditions: Conditions, fragment: int, measured: Measured, rate: float) -> State:
    """Return the state after the round of a fragment; `rate` is proportional to the user's, or 0 if it is unknown."""
    rounds = conditions.rounds
    state = _adapt_to_rounds(state, rounds)
    if not measured.square:
        return state
    state = _watch_length(state, conditions, fragment, measured.square, rate)
    correlation = state.correlation
    agreement = state.agreement
    workers = measured.workers or sum(each.speed for each in conditions.efforts)
    if not conditions.efforts:
        latest = _find_agreement_of_processes(measured, conditions)
        agreement = without_clock.follow_agreement(agreement, latest, state.rounds, rounds.interval)
    elif workers >= _FEWEST_COMPARED:
        memory = constants.FITTED.memory
        latest = find_correlation(measured.agreement, workers, conditions.fidelity, conditions.mean_processes)
        correlation = memory * correlation + (1 - memory) * latest
    return state._replace(correlation=correlation, agreement=agreement, rounds=state.rounds + 1)


def _find_agreement_of_processes(measured: Measured, conditions: Conditions) -> float:
    """Return the agreement that the changes of single processes would have had."""
    if not conditions.processes or measured.workers < _FEWEST_COMPARED:
        return measured.agreement
    correlation = find_correlation(measured.agreement, measured.workers, conditions.fidelity, conditions.mean_processes)
    decoded = correlation * conditions.fidelity
    return decoded + (1 - decoded) / sum(conditions.processes)


def _adapt_to_rounds(state: State, rounds: Rounds) -> State:
    """Forget the lengths of other fragments."""
    rhythm = (rounds.fragments, rounds.interval)
    if rhythm == state.rhythm:
        return state
    return state._replace(rhythm=rhythm, lengths=(Length(),) * rounds.fragments)


def _watch_length(state: State, conditions: Conditions, fragment: int, square: float, rate: float) -> State:
    decision = decide(state, conditions)
    factor = decision.boost * decision.stretch
    ceiling = state.ceiling.recover(conditions.rounds.interval)
    lengths = list(state.lengths)
    if rate > 0 and not conditions.warms_up:
        limit = constants.FITTED.explosion if conditions.efforts else ROUGH_LIMIT
        lengths[fragment], explodes = add_length(lengths[fragment], square, factor, rate, conditions.rounds, limit)
        if explodes:
            ceiling = ceiling.halve(factor, state.rounds)
    return state._replace(ceiling=ceiling, lengths=tuple(lengths))


def assume_boost(boost: float, conditions: Conditions) -> State:
    """Return a state that continues from the result of rounds which are no longer known, with at most that boost."""
    state = State(ceiling=Ceiling(boost)) if boost < 1 else State()
    if conditions.efforts:
        counted = constants.FITTED.fixed_length if conditions.has_fixed_length else 1.0
        return state._replace(correlation=1 / (constants.FITTED.caution * counted * max(1.0, boost)))
    return state._replace(agreement=min(1.0, boost ** (-1 / without_clock.get_power(conditions.has_fixed_length))))


def write_state(state: State, conditions: Conditions) -> Tensor:
    """Return a state as a checkpoint holds it. The correlation comes last, since version 0.7 has none."""
    state = _adapt_to_rounds(state, conditions.rounds)
    numbers = [state.agreement, state.rounds, *state.ceiling, *state.rhythm, conditions.has_fixed_length]
    numbers += [number for each in state.lengths for number in each]
    if conditions.efforts:
        numbers.append(state.correlation)
    return torch.tensor(numbers, dtype=torch.float64, device="cpu")


def read_state(stored: Tensor) -> tuple[State, bool]:
    """Invert `write_state`, and return `has_fixed_length`, too."""
    agreement, rounds, ceiling, held_until, fragments, interval, has_fixed_length = stored[:_STORED].tolist()
    end = _STORED + int(fragments) * len(Length._fields)
    lengths = tuple(Length(*each) for each in stored[_STORED:end].view(int(fragments), -1).tolist())
    correlation = float(stored[end]) if len(stored) > end else 1.0
    rhythm = (int(fragments), int(interval))
    return State(correlation, agreement, rounds, Ceiling(ceiling, held_until), rhythm, lengths), bool(has_fixed_length)
