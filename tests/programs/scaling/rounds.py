"""Gives rounds to the rule, and works its equations out for comparison."""

from __future__ import annotations

from quorate.programs.scaling.lateness import Effort
from quorate.programs.scaling.measure import Measured
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import Conditions, State, decide, update

FOREVER = 10**30
"""The steps after which only the correlation is left of the risk."""


def with_clock(workers=8, fragments=2, interval=1, **others):
    """Return the conditions of equal workers."""
    return Conditions(Rounds(fragments, interval, overlap=1), (Effort(),) * workers)._replace(**others)


def follow(conditions, measurements, state=None):
    """Return the state after rounds at an unknown rate."""
    state = state or State()
    for each in measurements:
        state = update(state, conditions, 0, each, 0.0)
    return state


def list_decisions(conditions, agreement, lengths, rates=None, state=None):
    """Return the decision after each round, whose changes have a length for each factor of the rate."""
    state = state or State()
    decisions = [decide(state, conditions)]
    for length, rate in zip(lengths, rates or [1] * len(lengths), strict=True):
        factor = decisions[-1].boost * decisions[-1].stretch
        state = update(state, conditions, 0, Measured(agreement, (length * factor) ** 2), rate)
        decisions.append(decide(state, conditions))
    return decisions[1:]


def compute_gain(risk, worth):
    return (1 / worth**2 + (1 - 1 / worth**2) * risk**2) ** -0.5
