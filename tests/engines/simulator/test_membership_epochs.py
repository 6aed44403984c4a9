from __future__ import annotations

from functools import partial
from math import isnan, nan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import checkpoint
from quorate.core.errors import RunError
from quorate.core.trees import leaves
from quorate.engines.simulator.membership_epochs import (
    MINE,
    EpochState,
    RemappedTrace,
    clock_tree,
    epoch_from_checkpoint,
    epoch_tree,
)
from quorate.engines.trace import Trace
from quorate.exchange.topologies.directed_ring import directed_ring
from quorate.exchange.topologies.ring import ring
from quorate.programs.diloco import diloco
from quorate.programs.easgd import easgd
from quorate.programs.gossip import gossip
from quorate.programs.local_sgd import local_sgd
from quorate.programs.push_sum import push_sum
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.elastic_sampler import ElasticSampler
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.sync_periods.every import every
from tests.engines.elastic.tally import tally
from tests.engines.simulator.elastic_runs import BATCH, EACH, SIZE, STEPS, event, simulated

ONE = Optimizer("sgd", {"lr": 1.0})
PROGRAMS = {
    "synchronous_sgd": partial(synchronous_sgd, **EACH),
    "local_sgd": partial(local_sgd, period=partial(every, tau=3), **EACH),
    "gossip": partial(gossip, topology=ring, **EACH),
    "push_sum": partial(push_sum, topology=directed_ring, **EACH),
    "easgd": partial(easgd, period=partial(every, tau=2), **EACH),
    "diloco": partial(diloco, period=partial(every, tau=3), outer_optimizer=Momentum(), overlap=1, **EACH),
}


def ends(memory):
    """Return the step up to which each epoch counts."""
    return [each.step for each in memory.epochs[1:]] + [STEPS]


def by_hand(memory, training):
    """Take the same steps in a plain loop over the shared order of the samples."""
    parameters, position = training.initial().clone(), 0
    cursor = ElasticSampler(60, training.rand.fold("cursor"))
    momentum = torch.zeros_like(parameters)
    for epoch, end in zip(memory.epochs, ends(memory), strict=True):
        for step in range(epoch.step, end):
            cursor.divide(step, position, [BATCH] * len(epoch.members))
            total = torch.zeros_like(parameters)
            for rank in range(len(epoch.members)):
                x, y = (data[cursor.slice(rank, step)] for data in (training.train.x, training.train.y))
                views = {name.removeprefix("model."): view for name, view in training.layout.views(parameters).items()}
                total += _gradient(training, views, x, y) / len(epoch.members)
            position += BATCH * len(epoch.members)
            momentum = 0.9 * momentum + total
            parameters = parameters - 0.1 * momentum
    return parameters


def _gradient(training, views, x, y):
    model = training.task.model()
    model.load_state_dict({name: view.clone() for name, view in views.items()})
    training.task.loss(model(x), y).backward()
    return torch.cat([each.grad.reshape(-1) for each in model.parameters()])


@st.composite
def schedules(draw):
    """Draw crashes, joins, cuts and slow times; one rank never crashes, so that somebody has the state."""
    stays, events = draw(st.integers(0, SIZE - 1)), []
    tenths = st.integers(0, 40).map(lambda k: k / 10 + 0.013)
    for rank in set(range(SIZE)) - {stays}:
        kinds = ["crash", "join"] if draw(st.booleans()) else ["join", "crash"]
        times = sorted(draw(st.sets(tenths, max_size=4)))
        events += [event(kinds[k % 2], time, rank) for k, time in enumerate(times)]
    if stays < SIZE - 1 and draw(st.booleans()):
        rank = draw(st.integers(stays + 1, SIZE - 1))  # so that it is cut off, not the one who stays
        events.append(event("cut", draw(tenths), rank, others=(stays,), lasts=draw(st.integers(1, 20)) / 10))
    events.append(event("slow", draw(tenths), stays, lasts=1.0, factor=3.0))
    return events


@pytest.mark.slow
@given(events=schedules())
@settings(deadline=None, max_examples=40)
def test_each_sample_is_used_once_through_all_membership_changes(events):
    program = partial(synchronous_sgd, optimizer=ONE, steps=STEPS, batch=BATCH)
    found, memory, _, training = simulated(program, *events, task=tally(300))
    used = -found.double()
    pairs = zip(memory.epochs, ends(memory), strict=True)
    samples = sum((end - each.step) * BATCH * len(each.members) for each, end in pairs)
    assert float(used.sum()) == pytest.approx(STEPS, abs=1e-4)
    assert int((used > 0).sum()) == samples == training.samples_used(STEPS)
    assert sorted(training.cursor.order(0)[:samples].tolist()) == used.nonzero()[:, 0].tolist()


@pytest.mark.slow
@given(events=schedules())
@settings(deadline=None, max_examples=20)
def test_the_result_is_that_of_a_plain_loop_over_the_same_batches(events):
    found, memory, _, training = simulated(PROGRAMS["synchronous_sgd"], *events)
    assert torch.allclose(found, by_hand(memory, training), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@given(events=schedules())
@settings(deadline=None, max_examples=8)
def test_every_program_continues_and_repeats_to_the_bit(name, events):
    (first, memory, trace, _), (again, other, same, _) = (simulated(PROGRAMS[name], *events) for _ in range(2))
    assert bool(first.isfinite().all())
    assert torch.equal(first, again)
    assert memory.commits == other.commits
    assert trace.summary() == same.summary()
    last = memory.epochs[-1].members
    assert all((rank, STEPS) in memory.commits[-1] for rank in last if memory.epochs[-1].step < STEPS) or len(last) > 1
    for before, after in zip(memory.epochs, memory.epochs[1:], strict=False):
        assert after.since <= after.begin
        assert before.begin <= after.since
        assert before.step <= after.step


@pytest.mark.slow
@given(events=schedules())
@settings(deadline=None, max_examples=15)
def test_no_worker_s_seconds_are_counted_twice(events):
    _, _, trace, _ = simulated(PROGRAMS["gossip"], *events)
    for worker in trace.summary()["workers"]:
        rank = worker["rank"]
        overlap = trace.both_seconds[rank]
        spent = sum(worker[f"{what}_seconds"] for what in ("computing", "sending", "waiting", "away")) - overlap
        assert spent == pytest.approx(trace.ended[rank], abs=1e-9)
        assert worker["computing_seconds"] <= trace.ended[rank] + 1e-9
    assert sum(each["sent_bytes"] for each in trace.summary()["workers"]) == trace.bytes


def test_constant_membership_gives_a_single_epoch():
    found, memory, trace, _ = simulated(PROGRAMS["synchronous_sgd"], event("slow", 0.1, 2, lasts=1.0, factor=2.0))
    (only,) = memory.epochs
    assert (only.members, only.begin, memory.stalls) == ((0, 1, 2, 3), 0.0, [])
    assert trace.away_seconds == [0.0] * SIZE
    assert bool(found.isfinite().all())


def test_an_epoch_ends_when_a_crash_is_detected_or_after_the_next_step_if_a_machine_joins():
    _, memory, trace, _ = simulated(
        PROGRAMS["synchronous_sgd"], event("crash", 0.3, 1), event("join", 1.2, 1), regroup=0.125
    )
    first, without, with_it = memory.epochs
    assert [each.members for each in memory.epochs] == [(0, 1, 2, 3), (0, 2, 3), (0, 1, 2, 3)]
    assert without.since == pytest.approx(0.8)
    assert without.begin == pytest.approx(0.8 + 0.125)  # all had done the same step: no copy
    done = {step: now for (rank, step), now in memory.commits[1].items() if rank == 0}
    assert with_it.step == max(done)
    assert done[with_it.step - 1] < 1.2 <= done[with_it.step] == with_it.since
    state = memory.epochs[2].committed[0]
    count = sum(each.nbytes for tree in (state.shared, state.own) for _, each in leaves(tree))
    assert with_it.begin == pytest.approx(with_it.since + 0.125 + count / 1e4 + 2 * 0.005)
    assert trace.links[0, 1][0] - trace.links[0, 2][0] >= count - trace.links[2, 3][0]
    assert trace.away_seconds == [0.0, pytest.approx(0.9), 0.0, 0.0]
    stalls = [(number, step) for number, _, step in memory.stalls]
    assert stalls == [(1, without.step + 1), (2, with_it.step + 1)]
    last = max(now for (rank, _), now in memory.commits[0].items() if rank == 0)
    assert memory.stalls[0][1] == pytest.approx(memory.commits[1][0, without.step + 1] - last)
    assert isnan(first.last_step_at)


def test_a_member_that_lags_behind_copies_the_newest_state():
    """Local steps continue until the crash is detected; by then the slowest rank lags behind."""
    node = [{"ranks": [2], "seconds_per_sample": 0.06}]
    program = partial(local_sgd, period=partial(every, tau=100), **EACH)
    _, memory, _, _ = simulated(program, event("crash", 0.05, 3), node=node)
    after = memory.epochs[1]
    behind = max(step for rank, step in memory.commits[0] if rank == 2)
    assert behind < after.step == max(step for rank, step in memory.commits[0] if rank == 0)
    assert after.committed[2].own is after.committed[0].own
    assert after.committed[1].own is not after.committed[0].own
    assert {rank for rank, step in memory.commits[1] if step == after.step} == {0, 1, 2}  # committed in the new epoch


@pytest.mark.integration
def test_rank_0_may_leave_and_rejoin():
    found, memory, _, training = simulated(
        PROGRAMS["synchronous_sgd"], event("crash", 0.3, 0), event("join", 1.0, 0), check_aliasing=True
    )
    assert [each.members for each in memory.epochs] == [(0, 1, 2, 3), (1, 2, 3), (0, 1, 2, 3)]
    assert torch.allclose(found, by_hand(memory, training), atol=1e-5)


def test_machines_behind_a_long_partition_rejoin_when_it_heals():
    _, memory, _, _ = simulated(PROGRAMS["synchronous_sgd"], event("cut", 0.3, 1, 2, 3, lasts=0.9))
    assert [each.members for each in memory.epochs] == [(0, 1, 2, 3), (1, 2, 3), (0, 1, 2, 3)]
    assert memory.epochs[1].since == pytest.approx(0.8)
    assert 1.2 <= memory.epochs[2].since < 1.4


def test_a_machine_may_rejoin_before_its_crash_is_detected():
    _, memory, _, _ = simulated(PROGRAMS["synchronous_sgd"], event("crash", 0.3, 1), event("join", 0.5, 1))
    assert [(each.members, each.since) for each in memory.epochs] == [
        ((0, 1, 2, 3), 0.0),
        ((0, 1, 2, 3), pytest.approx(0.8)),
    ]
    assert memory.epochs[1].committed[1].shared is memory.epochs[1].committed[0].shared


def test_a_crash_before_the_first_step_restarts_from_the_beginning():
    _, memory, _, _ = simulated(PROGRAMS["synchronous_sgd"], event("crash", 0.01, 1))
    assert [each.step for each in memory.epochs] == [0, 0]
    assert len([step for _, step in memory.commits[1]]) == 3 * STEPS


def test_a_machine_that_joins_before_the_first_step_may_start_without_the_others():
    events = [event("join", 0.005, 1), event("crash", 0.01, 0)]
    _, memory, _, _ = simulated(PROGRAMS["synchronous_sgd"], *events, size=2)
    assert [(each.members, each.step) for each in memory.epochs] == [((0,), 0), ((1,), 0)]


@pytest.mark.integration
def test_a_crash_after_the_end_changes_nothing():
    plain, _, before, _ = simulated(PROGRAMS["local_sgd"])
    found, memory, after, _ = simulated(PROGRAMS["local_sgd"], event("crash", 50.0, 1), event("join", 60.0, 1))
    assert torch.equal(plain, found)
    assert before.summary() == after.summary()
    assert len(memory.epochs) == 1


def test_a_run_ends_when_no_machine_holds_the_newest_state():
    events = [event("join", 0.5, 1), event("crash", 0.51, 0)]
    with pytest.raises(RunError) as error:
        simulated(PROGRAMS["synchronous_sgd"], *events, size=2)
    assert error.value.problem == "after step 12: at 1.01 s, no machine is left that holds the newest state"
    assert error.value.hint == "schedule the joins earlier, or the crashes later"


@pytest.mark.parametrize("last", [0.1 + 0.2, nan])
def test_a_checkpoint_holds_the_state_of_an_epoch(last, tmp_path):
    epoch = EpochState((0, 2), 1 / 3, 0.7, 5, number=3, position=100, last_step_at=0.2)
    shared = {"parameters": torch.ones(2), MINE: epoch_tree(epoch, last, 140)}
    own = {rank: {"state": {"a": torch.full((1,), rank)}, MINE: clock_tree(0.1 * rank + 0.7)} for rank in (0, 2)}
    checkpoint.write(tmp_path, 7, 0, 1, shared, own, {})
    saved = checkpoint.latest(tmp_path, 1)
    found = epoch_from_checkpoint(saved.step, saved.shared, saved.own)
    assert (found.number, found.members, found.step, found.position) == (3, (0, 2), 7, 140)
    assert (found.since, found.begin) == (1 / 3, 0.7)
    assert isnan(found.last_step_at) if isnan(last) else found.last_step_at == last
    assert [found.committed[rank].clock for rank in (0, 2)] == [0.7, 0.1 * 2 + 0.7]
    assert int(found.committed[2].own["state"]["a"]) == 2
    assert found.committed[0].shared.keys() == {"parameters"}
    assert found.committed[0].own.keys() == {"state"}


def test_a_checkpoint_without_epochs_is_refused():
    with pytest.raises(KeyError, match="times"):
        epoch_from_checkpoint(3, {"parameters": torch.ones(2)}, {})


def test_an_epoch_s_trace_is_recorded_under_the_numbers_of_the_machines():
    whole = Trace(5)
    trace = RemappedTrace(whole, (1, 3, 4), [0.5, 0.25, 1.0])
    assert (trace.size, trace.ended) == (3, [0.5, 0.25, 1.0])
    trace.record_send(0, 2, 10, 0.0, 1.0)
    trace.busy(1, "computing", 0.0, 2.0)
    trace.busy(2, "sending", 1.0, 1.5)
    trace.end(2, 3.0)
    trace.truncate_computations(1, 1.5)
    assert whole.links == {(1, 4): [10, 1]}
    assert whole.computing_seconds == [0, 0, 0, 1.5, 0]
    assert whole.sending_seconds == [0, 0, 0, 0, 0.5]
    assert (whole.ended, whole.seconds) == ([0, 0, 0, 0, 3.0], 3.0)


def test_a_collective_of_an_epoch_is_a_ring_of_its_members():
    whole = Trace(5)
    trace = RemappedTrace(whole, (1, 3, 4), [0.0] * 3)
    trace.collective(10, 4, 0.0, 1.0)
    trace.all_busy(0.0, 0.75)
    assert whole.links == {(1, 3): [10, 4], (3, 4): [10, 4], (4, 1): [10, 4]}
    assert (whole.bytes, sum(whole.sent_messages)) == (30, 12)
    assert whole.sending_seconds == [0, 0.75, 0, 0.75, 0.75]
    single = RemappedTrace(whole, (2,), [0.0])
    single.collective(10, 0, 1.0, 1.0)
    single.all_busy(0.0, 1.0)
    assert whole.bytes == 30


def test_ragged_messages_of_an_epoch_are_recorded_between_its_members():
    whole = Trace(5)
    RemappedTrace(whole, (1, 3, 4), [0.0] * 3).spread([10, 20, 0], 0.0, 1.0)
    assert whole.sent_bytes == [0, 20, 0, 40, 0]
    assert whole.received_bytes == [0, 20, 0, 10, 30]
    assert sum(whole.sent_messages) == 6


def test_an_epoch_of_all_machines_has_the_sums_of_a_plain_trace():
    plain, whole = Trace(3), Trace(3)
    renamed = RemappedTrace(whole, (0, 1, 2), [0.0] * 3)
    for trace in (plain, renamed):
        trace.busy(1, "computing", 0.0, 1.0)
        trace.collective(12, 4, 0.5, 1.5)
        trace.all_busy(0.5, 1.25)
        trace.end(1, 2.0)
    for one, other in zip(plain.summary()["workers"], whole.summary()["workers"], strict=True):
        assert one == pytest.approx(other)
