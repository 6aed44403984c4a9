"""Laws of every pipeline schedule; a new file in `quorate/programs/schedules` is tested automatically."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.programs.schedules import Kind, assign_micro_batches, parts_by_rank
from quorate.programs.schedules.common.checks import validate_schedule
from quorate.programs.schedules.common.timeline import makespan
from tests.programs.schedules.playing import in_memory, lists, play

NAMES = sorted(registry.names("schedule"))
every_schedule = pytest.mark.parametrize("name", NAMES)
seconds = st.sampled_from([0.25, 0.5, 1.0, 1.5, 3.0])


def test_components_are_discovered():
    assert set(NAMES) >= {"gpipe", "one_f_one_b", "interleaved", "zero_bubble", "zbv"}


@st.composite
def sizes(draw, name):
    """Draw a schedule, and numbers of ranks and micro-batches; all schedules accept a multiple of the ranks."""
    table, ranks = {"name": name}, draw(st.integers(1, 6))
    if "parts" in registry.settings(registry.find("schedule", name)):
        table["parts"] = draw(st.integers(2, 4))
    schedule, micro_batches = registry.build("schedule", table), draw(st.integers(1, 14))
    try:
        schedule(0, ranks, micro_batches)
    except RecipeError:
        micro_batches = ranks * (1 + micro_batches % 3)
    return schedule, ranks, micro_batches


@pytest.mark.slow
@every_schedule
@given(data=st.data())
@settings(max_examples=25, deadline=None)
def test_each_part_computes_each_micro_batch_once_in_order_and_no_rank_waits_for_ever(name, data):
    schedule, ranks, micro_batches = data.draw(sizes(name))
    actions = validate_schedule(schedule, ranks, micro_batches)
    assert actions == lists(schedule, ranks, micro_batches)
    held = parts_by_rank(schedule, ranks)
    assert sorted(part for its in held for part in its) == list(range(ranks * len(held[0])))
    for its, on_rank in zip(actions, held, strict=True):
        for part in on_rank:
            done = {kind: [each.micro_batch for each in its if each[:2] == (kind, part)] for kind in Kind}
            once = list(range(micro_batches))
            assert done[Kind.FORWARD] == once
            assert done[Kind.INPUT_GRADIENT] == done[Kind.WEIGHT_GRADIENT]
            assert done[Kind.BACKWARD] + done[Kind.INPUT_GRADIENT] == once
    play(actions)  # raises an error if there is a deadlock


@pytest.mark.slow
@every_schedule
@given(data=st.data(), forward=seconds, inputs=seconds, weights=seconds)
@settings(max_examples=25, deadline=None)
def test_a_step_takes_as_long_on_the_virtual_clock_as_its_makespan_says(name, data, forward, inputs, weights):
    schedule, ranks, micro_batches = data.draw(sizes(name))
    actions = lists(schedule, ranks, micro_batches)
    expected = play(actions, forward, inputs, weights)
    lasts = {Kind.FORWARD: forward, Kind.INPUT_GRADIENT: inputs, Kind.WEIGHT_GRADIENT: weights}
    lasts[Kind.BACKWARD] = inputs + weights
    parts_of_rank = len({part for its in actions for _, part, _ in its}) / ranks
    assert makespan(actions, lambda action: lasts[action.kind] / parts_of_rank) == pytest.approx(expected, abs=1e-9)


@every_schedule
def test_no_rank_has_more_micro_batches_in_memory_than_there_are(name):
    for ranks, micro_batches in ((1, 1), (2, 2), (3, 6), (4, 4), (4, 12)):
        schedule = registry.build("schedule", {"name": name})
        assert max(in_memory(lists(schedule, ranks, micro_batches))) <= micro_batches


ORACLES = {
    "gpipe": "GPipe",
    "one_f_one_b": "1F1B",
    "interleaved": "Interleaved1F1B",
    "zero_bubble": "InterleavedZeroBubble",
    "zbv": "ZBVZeroBubble",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ORACLES)
@pytest.mark.parametrize(("ranks", "micro_batches"), [(2, 2), (2, 8), (4, 8), (5, 10)])
def test_is_as_fast_as_the_schedule_of_torch_and_needs_no_more_memory(name, ranks, micro_batches):
    private = pytest.importorskip(
        "torch.distributed.pipelining._schedule_visualizer", reason="this release of torch has no list of its schedules"
    )
    kinds = {"F": Kind.FORWARD, "B": Kind.BACKWARD, "I": Kind.INPUT_GRADIENT, "W": Kind.WEIGHT_GRADIENT}
    theirs = [
        assign_micro_batches(  # the list of 1F1B counts the forward passes of later ranks from 1
            [
                (kinds[each.computation_type.value], each.stage_index)
                for each in its
                if each is not None and each.computation_type.value not in ("REDUCE_GRAD", "WAIT_REDUCE_GRAD")
            ],
            micro_batches,
        )
        for its in private.get_schedule_ops(ORACLES[name], ranks, micro_batches)
    ]
    schedule = registry.build("schedule", {"name": name})
    ours = lists(schedule, ranks, micro_batches)
    assert parts_by_rank(schedule, ranks) == [tuple(sorted({part for _, part, _ in its})) for its in theirs]
    for costs in ((1.0, 1.0, 1.0), (1.0, 1.25, 0.75)):
        assert play(ours, *costs) <= play(theirs, *costs) + 1e-9
    assert all(own <= other for own, other in zip(in_memory(ours), in_memory(theirs), strict=True))
