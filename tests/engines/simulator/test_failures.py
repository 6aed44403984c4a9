from __future__ import annotations

from functools import partial
from math import inf, nan

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.node import Departed
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies.ring import ring
from quorate.programs.easgd import easgd
from quorate.programs.gossip import gossip
from quorate.programs.local_sgd import local_sgd
from quorate.programs.parameter_server import parameter_server
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests.engines.speed_changes import changes, slow_work
from tests.tiny import line_of, simulate, training

BYTES = torch.zeros(25)  # 100 bytes
SGD = Optimizer("sgd", {"lr": 0.1})
LINKS = {"uplink": 100.0, "downlink": 100.0, "latency": 0.25, "seconds_per_sample": 1.0}


def no_work():
    return None


def event(kind, at, *ranks, **more):
    return {"kind": kind, "at": at, "ranks": ranks} | more


def machines(*events, **settings):
    return Cluster(**LINKS | {"event": events} | settings)


def trained(program, size, trainers, *events, recorder=None, may_leave=None, check_aliasing=False, **more):
    """Return each rank's parameters, and the trace; a step takes about 0.1 s."""
    cluster = Cluster(seconds_per_sample=0.01, latency=0.01, uplink=1e4, downlink=1e4, event=events, detection=0.5)
    trace, made = Trace(size), training(size=trainers)
    bound = partial(program, training=made, exchange=Exchange(), **{"optimizer": SGD, "steps": 12, "batch": 4} | more)
    simulator = Simulator(
        size, cluster, trace=trace, recorder=recorder, may_leave=may_leave, check_aliasing=check_aliasing
    )
    return simulator.run(bound), trace


class DepartureLog:
    """A recorder that keeps the last step of each rank, and who leaves when."""

    def __init__(self):
        self.left, self.steps = [], {}

    def restore(self, rank, shared, own):
        return 0, shared, own

    def should_checkpoint(self, step):
        return False

    evaluates = should_checkpoint

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        self.steps[rank] = step

    def leave(self, rank, now):
        self.left.append((rank, now))


# Stragglers and pauses.


@given(changes=changes, samples=st.lists(st.integers(0, 3), min_size=1, max_size=5))
@settings(deadline=None)
def test_computations_take_as_long_as_the_schedule_says(changes, samples):
    apart, kinds = [], {}
    for since, until, factor in sorted(changes):
        kind = "pause" if factor == inf else "slow"
        if since >= kinds.get(kind, 0.0):
            kinds[kind] = until
            apart.append((since, until, factor))
    events = [
        event("pause", since, 1, lasts=until - since)
        if factor == inf
        else event("slow", since, 1, lasts=until - since, factor=factor)
        for since, until, factor in apart
    ]

    async def program(node):
        ends = []
        for count in samples:
            await node.compute(no_work, samples=count)
            ends.append(node.now())
        return ends

    trace = Trace(3)
    plain, found, _ = simulate(program, 3, machines(*events), trace=trace)
    assert plain == [sum(samples[: k + 1]) for k in range(len(samples))]
    for k, end in enumerate(found):
        assert slow_work(apart, found[k - 1] if k else 0.0, end) == pytest.approx(samples[k], abs=1e-9)
    paused = sum(max(0.0, min(until, found[-1]) - since) for since, until, factor in apart if factor == inf)
    assert trace.computing_seconds[0] == pytest.approx(sum(samples))
    assert trace.computing_seconds[1] == pytest.approx(found[-1] - paused, abs=1e-9)


def test_a_straggler_holds_up_the_others_and_changes_no_result():
    plain, quick = trained(synchronous_sgd, 3, 3)
    found, late = trained(synchronous_sgd, 3, 3, event("slow", 0.1, 1, lasts=9.0, factor=5.0))
    assert all(torch.equal(a, b) for a, b in zip(plain, found, strict=True))
    assert late.seconds == pytest.approx(quick.seconds + 11 * 4 * 0.04)  # the first step is over before
    waited = [worker["waiting_seconds"] for worker in late.summary()["workers"]]
    assert waited[0] == waited[2] == pytest.approx(waited[1] + 11 * 4 * 0.04)


# Partitions.


def test_a_partition_interrupts_a_transfer_until_it_heals():
    async def program(node):
        if node.rank == 0:
            both = node.send(1, (BYTES,)), node.send(2, (BYTES,))
            for each in both:
                await each
        else:
            await node.recv(0, (BYTES,))
        return node.now()

    # alone, the two would end at 2 s. From 1 s on rank 2 has the uplink, for half a second; then rank 1, from 3 s on
    cut = event("cut", 1.0, 0, others=(1,), lasts=2.0)
    assert simulate(program, 3, machines(cut, detection=5.0)) == [3.5, 4.0, 2.0]


def test_a_message_that_has_left_before_a_partition_arrives():
    async def program(node):
        if node.rank == 0:
            await node.send(1, (BYTES,))
        else:
            await node.recv(0, (BYTES,))
        return node.now()

    assert simulate(program, 2, machines(event("cut", 1.1, 0, lasts=1.0), detection=5.0)) == [1.0, 1.5]
    assert simulate(program, 2, machines(event("cut", 1.0, 0, lasts=1.0), detection=5.0)) == [2.0, 2.5]


def test_a_collective_waits_until_a_partition_heals():
    async def program(node):
        await node.all_reduce(BYTES.clone())
        return node.now()

    undisturbed = simulate(program, 2, machines())
    found = simulate(program, 2, machines(event("cut", 0.25, 1, lasts=3.0), detection=5.0))
    assert found == pytest.approx([each + 3.0 for each in undisturbed])


@pytest.mark.slow
@given(
    name=st.sampled_from(["synchronous_sgd", "local_sgd", "gossip", "parameter_server"]),
    cuts=st.lists(
        st.tuples(st.integers(0, 20), st.integers(1, 5), st.sets(st.integers(0, 3), min_size=1, max_size=3)),
        min_size=1,
        max_size=3,
    ),
)
@settings(deadline=None, max_examples=25)
def test_a_partition_that_heals_in_time_changes_nothing_but_the_clock(name, cuts):
    program, more = PROGRAMS[name]
    events = [event("cut", since / 10, *ranks, lasts=lasts / 10) for since, lasts, ranks in cuts]
    plain, before = trained(program, 4, 4, **more)
    found, after = trained(program, 4, 4, *events, **more)
    assert all(torch.equal(a, b) for a, b in zip(plain, found, strict=True))
    assert after.bytes == before.bytes
    assert after.seconds >= before.seconds - 1e-9


PROGRAMS = {
    "synchronous_sgd": (synchronous_sgd, {}),
    "local_sgd": (local_sgd, {"period": partial(every, tau=3)}),
    "gossip": (gossip, {"topology": ring}),
    "parameter_server": (parameter_server, {}),
}


# Crashes.


async def receives(node):
    """Rank 0 receives from any rank by two tags until all have left; the others send once, and wait for ever."""
    if node.rank:
        await node.send(0, (BYTES,), 1)
        await node.recv(0, (BYTES,), 3)
        return None
    log = []

    async def receive(tag):
        left = 0
        while left < node.size - 1:
            try:
                src, _ = await node.recv(None, (BYTES,), tag)
                log.append((node.now(), tag, src))
            except Departed as gone:
                log.append((node.now(), tag, f"{gone.rank} left"))
                left += 1

    other = node.background(receive(2))
    await receive(1)
    await other
    with pytest.raises(Departed, match=r"rank 1 has left: it crashed at 2\.125 s"):
        await node.recv(1, (BYTES,), 1)
    with pytest.raises(Departed):
        await node.send(1, (BYTES,), 1)
    await node.send(0, (BYTES,), 1)
    assert (await node.recv(None, (BYTES,), 1))[0] == 0
    return log


def test_a_receiver_gets_each_departure_once_for_each_tag_after_the_messages_that_have_arrived():
    recorder = DepartureLog()
    cluster = machines(event("crash", 2.125, 1), event("crash", 3.25, 2))
    log, *others = simulate(receives, 3, cluster, recorder=recorder)
    assert others == [None, None]
    assert sorted(log, key=str) == [
        (2.5, 1, 1),
        (2.5, 1, 2),
        (3.125, 1, "1 left"),
        (3.125, 2, "1 left"),
        (4.25, 1, "2 left"),
        (4.25, 2, "2 left"),
    ]
    assert recorder.left == [(1, 3.125), (2, 4.25)]


def test_messages_on_their_way_are_lost_with_the_machine():
    async def program(node):
        if node.rank:
            await node.send(0, (BYTES,), 1)
            return None
        try:
            await node.recv(1, (BYTES,), 1)
        except Departed:
            return node.now()
        return None

    assert simulate(program, 2, machines(event("crash", 0.75, 1)))[0] == 1.75
    assert simulate(program, 2, machines(event("crash", 1.1, 1)))[0] is None
    trace = Trace(2)
    simulate(program, 2, machines(event("crash", 0.75, 1)), trace=trace)
    assert (trace.bytes, trace.sending_seconds[1], trace.ended) == (0, 0.75, [1.75, 0.75])


def test_a_send_fails_when_the_crash_is_detected_and_not_before():
    async def program(node):
        if node.rank:
            await node.compute(no_work, samples=9)
            return None
        times = []
        for _ in range(2):
            try:
                await node.send(1, (BYTES,), 1)
            except Departed:
                times.append(node.now())
        return times

    trace = Trace(2)
    found, lost = simulate(program, 2, machines(event("crash", 0.5, 1)), trace=trace, check_aliasing=True)
    assert (found, lost) == ([1.5, 1.5], None)
    assert (trace.computing_seconds[1], trace.ended[1]) == (0.5, 0.5)
    assert [each for each in trace.intervals if each[0] == 1] == [(1, "computing", 0.0, 0.5)]


def test_messages_that_have_not_started_to_move_are_lost_too():
    async def program(node):
        await node.compute(no_work, samples=1)
        if node.rank == 0:
            with pytest.raises(Departed):
                await node.send(1, (BYTES,), 1)
        elif node.rank == 1:
            await node.send(2, (BYTES,), 1)
        else:
            with pytest.raises(Departed):
                await node.recv(1, (BYTES,), 1)
        return node.now()

    handled = 1.0 + 0.3e-3 / 2  # after the program has sent, before gloo has
    found = simulate(program, 3, machines(event("crash", handled, 1), transport="gloo"))
    assert found == [handled + 1.0, None, handled + 1.0]


def test_a_rank_that_has_ended_can_not_crash():
    async def program(node):
        return node.rank

    recorder = DepartureLog()
    assert simulate(program, 2, machines(event("crash", 1.0, 1)), recorder=recorder) == [0, 1]
    assert recorder.left == []


def test_a_deadlock_after_a_crash_names_the_crash():
    async def program(node):
        await node.compute(no_work, samples=1 + node.rank)
        await node.all_reduce(BYTES.clone())

    with pytest.raises(RunError) as error:
        simulate(program, 2, machines(event("crash", 1.5, 1)))
    assert error.value.problem == (
        "deadlock: no message is on its way, and rank 0 waits in all_reduce at"
        f" {line_of(program, 'all_reduce')} for rank 1 (step 1); rank 1 has left: it crashed at 1.5 s"
    )


def test_a_departure_that_a_program_does_not_handle_stops_it_with_rank_and_reason():
    async def program(node):
        await node.recv(1 - node.rank, (BYTES,), 1)

    with pytest.raises(RunError) as error:
        simulate(program, 2, machines(event("crash", 1.5, 1)))
    assert error.value.problem == "rank 0, step 1: rank 1 has left: it crashed at 1.5 s"


def test_joining_workers_require_membership_epochs():
    with pytest.raises(RunError) as error:
        simulate(receives, 2, machines(event("join", 1.5, 1)))
    assert error.value.problem == "a simulation without epochs can't admit workers that join"


# Programs that tolerate departures.

SERVER = {"servers": 1, "colocated": False}


@pytest.mark.integration
@pytest.mark.parametrize("staleness", [0, 2, inf])
@pytest.mark.parametrize("kind", ["crash", "cut"])
def test_a_server_continues_without_a_worker(staleness, kind):
    recorder = DepartureLog()
    found, trace = trained(
        parameter_server,
        4,
        3,
        event(kind, 0.33, 1),
        recorder=recorder,
        staleness=staleness,
        check_aliasing=True,
        **SERVER,
    )
    assert found[1] is None
    assert all(torch.equal(each, found[0]) for each in found[2:])
    assert recorder.left == [(1, pytest.approx(0.83))]
    assert recorder.steps[0] == recorder.steps[2] == recorder.steps[3] == 12 > recorder.steps[1]
    assert trace.ended[1] == pytest.approx(0.33 if kind == "crash" else 0.83)


def by_hand(first, rest):
    """Take 12 steps of three workers: the ranks of `first` in the first ones, and then those of `rest`."""
    made = training(size=3)
    parameters = made.initial().clone()
    for step, ranks in enumerate(first + [rest] * (12 - len(first))):
        whole = sum(made.weights[rank] for rank in ranks)
        for rank, (_, gradient) in [(rank, made.gradient(parameters, made.batch(rank, step, 4))) for rank in ranks]:
            parameters = parameters - 0.1 * made.weights[rank] / whole * gradient
    return parameters


@pytest.mark.integration
@pytest.mark.parametrize(("time", "rounds"), [(0.22, 1), (0.33, 2)])
def test_a_server_s_result_is_that_of_the_updates_that_it_received(time, rounds):
    """Rounds of all workers, and then of the others; in the second case the update arrived, and the reply was lost."""
    recorder = DepartureLog()
    found, _ = trained(parameter_server, 4, 3, event("crash", time, 1), recorder=recorder, **SERVER)
    assert recorder.steps[1] == 1
    assert torch.allclose(found[0], by_hand([[0, 1, 2]] * rounds, [0, 2]), atol=1e-6)


def test_a_crash_before_the_first_step_gives_the_run_of_the_others():
    with_it, _ = trained(parameter_server, 4, 3, event("crash", 0.0, 2), **SERVER)
    assert torch.allclose(with_it[0], by_hand([], [0, 1]), atol=1e-6)


SURVIVING = {
    "stale": (parameter_server, 5, 4, SERVER | {"staleness": 2}),
    "asynchronous": (parameter_server, 5, 4, SERVER | {"staleness": inf}),
    "bulk": (parameter_server, 5, 4, SERVER),
    "colocated": (parameter_server, 5, 5, {"staleness": inf}),
    "easgd": (easgd, 5, 5, {"asynchronous": True, "period": partial(every, tau=2)}),
}


@pytest.mark.slow
@given(
    name=st.sampled_from(sorted(SURVIVING)),
    crashes=st.dictionaries(st.integers(1, 3), st.integers(0, 25), min_size=1, max_size=3),
    cut=st.none() | st.tuples(st.integers(0, 20), st.integers(1, 12), st.integers(1, 3)),
)
@settings(deadline=None, max_examples=40)
def test_asynchronous_programs_continue_through_any_crashes_and_repeat_to_the_bit(name, crashes, cut):
    program, size, trainers, more = SURVIVING[name]
    events = [event("crash", time / 10 + 0.01, rank) for rank, time in crashes.items()]
    if cut is not None:
        events.append(event("cut", cut[0] / 10, cut[2], lasts=cut[1] / 10))
    first, trace = trained(program, size, trainers, *events, **more)
    again, same = trained(program, size, trainers, *events, **more)
    left = [each for each in first if each is not None]
    assert first[0] is not None
    assert all(torch.equal(each, first[0]) for each in left)
    assert bool(first[0].isfinite().all())
    assert [each is None for each in first] == [each is None for each in again]
    assert torch.equal(first[0], again[0])
    assert trace.summary() == same.summary()


@pytest.mark.parametrize(
    ("rank", "problem"),
    [
        (0, "rank 0, which records the run, has left: it crashed at 0.33 s"),
        (3, "rank 3, which serves the others, has left: it crashed at 0.33 s"),
    ],
)
def test_the_departure_of_a_rank_that_is_needed_ends_the_run(rank, problem):
    with pytest.raises(RunError) as error:
        trained(parameter_server, 4, 3, event("crash", 0.33, rank), may_leave={1, 2}, **SERVER)
    assert error.value.problem == problem
    assert error.value.hint == "in this program, only ranks 1, 2 may leave"


def test_no_rank_trains_after_its_crash():
    recorder = DepartureLog()
    trained(easgd, 3, 3, event("crash", 0.2, 1, 2), recorder=recorder, **SURVIVING["easgd"][3])
    assert recorder.steps[0] == 12
    assert max(recorder.steps.get(rank, 0) for rank in (1, 2)) < 12
    assert nan not in recorder.steps
