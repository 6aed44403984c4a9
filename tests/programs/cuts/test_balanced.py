"""Balanced cuts against all possible ones, on machines of unequal speed, link and memory."""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.programs.cuts import Machine, Pipeline, UnitCosts
from quorate.programs.cuts.balanced import balanced
from quorate.programs.cuts.equal import equal
from tests.programs.cuts.random_costs import all_cuts, machines, units


def seconds(counts, costs, pipeline):
    """Return the time of a step from its definition; infinite if a stage does not fit."""
    total, at, taken, passing = sum(max(unit.work, 1e-9) for unit in costs), 0, [], 0.0
    for stage, (count, machine) in enumerate(zip(counts, pipeline.machines, strict=True)):
        its = costs[at : at + count]
        if machine.state * sum(u.parameters for u in its) + machine.held * sum(u.keeps for u in its) > machine.memory:
            return inf
        enters = costs[at - 1].sends if stage else 0.0
        leaves = its[-1].sends if at + count < len(costs) else 0.0
        computing = machine.seconds * sum(max(unit.work, 1e-9) for unit in its) / total
        taken.append(max(computing, (enters + leaves) / machine.rate))
        passing += computing + (enters + leaves) / machine.rate
        at += count
    return passing + (pipeline.micro_batches - 1) * max(taken)


@given(units, st.lists(machines, min_size=1, max_size=4), st.integers(1, 8))
def test_no_other_cut_gives_a_faster_step(costs, its, micro_batches):
    pipeline = Pipeline(tuple(its), micro_batches)
    if len(costs) < len(its):
        return
    best = min(seconds(counts, costs, pipeline) for counts in all_cuts(len(costs), len(its)))
    if best == inf:
        with pytest.raises(RecipeError, match="can't be divided among"):
            balanced(costs, range(len(its)), machines=lambda stages: pipeline)
        return
    found = balanced(costs, range(len(its)), machines=lambda stages: pipeline)
    assert seconds(found, costs, pipeline) == pytest.approx(best, rel=1e-8)


@given(units, st.integers(1, 4), st.integers(1, 8), st.sampled_from([0.1, 1.0, 0.3]))
def test_balanced_cut_equals_the_equal_cut_on_identical_machines(costs, stages, micro_batches, speed):
    if stages <= len(costs):
        pipeline = Pipeline((Machine(speed),) * stages, micro_batches)
        assert balanced(costs, range(stages), machines=lambda _: pipeline) == equal(costs, range(stages))


def test_faster_machines_get_more_units():
    pipeline = Pipeline((Machine(4.0), Machine(2.0), Machine(1.0)), 32)
    assert balanced([UnitCosts("layer", 1.0, 1, 0.0)] * 42, range(3), machines=lambda _: pipeline) == [6, 12, 24]


def test_link_bound_pipeline_is_still_divided_evenly():
    pipeline = Pipeline((Machine(), Machine(rate=0.1), Machine()), 8)
    assert balanced([UnitCosts("layer", 1.0, 1, 1.0)] * 12, range(3), machines=lambda _: pipeline) == [4, 4, 4]


def test_a_machine_without_memory_for_its_share_gets_less():
    costs = [UnitCosts("layer", 1.0, 1000, 0.0)] * 10
    pipeline = Pipeline((Machine(memory=16e3, state=8.0), Machine()), 4)
    assert balanced(costs, range(2), machines=lambda _: pipeline) == [2, 8]


def test_more_parts_than_units_are_refused():
    with pytest.raises(RecipeError, match="2 units"):
        balanced([UnitCosts("layer", 1.0, 1, 0.0)] * 2, range(3))
