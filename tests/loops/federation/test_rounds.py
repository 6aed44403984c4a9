"""Slow, late, lost and lying workers, and a lost server, on a virtual clock."""

from __future__ import annotations

import os
import random
import re
from collections import defaultdict
from functools import partial
from itertools import pairwise

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.errors import RunError
from quorate.programs.rounds import rule
from quorate.programs.rounds.messages import Call, InvalidMessage, Pace, Packet, Update, Upload, Welcome
from quorate.programs.rounds.outer_model import OuterModel
from tests.loops.federation import machines
from tests.loops.federation.machines import require_same
from tests.loops.federation.scripts import count_up, train
from tests.loops.federation.virtual import World, count_models

PROGRAMS = {
    "streaming_sgd": {"program": "streaming_sgd", "fragments": 2, "codec": "identity"},
    "local_sgd": {"program": "local_sgd", "period": 8, "codec": "identity"},
}


@pytest.fixture
def applied(monkeypatch):
    """Return the steps of each worker of `count_up` that rounds have applied, as the mean of its column."""
    totals = defaultdict(float)
    update = OuterModel.update

    def add_up(self, round, *args):
        for contributions in round.contributions.values():
            for worker, each in contributions.items():
                for bucket, message, context in each.change.iterate() if each.change else ():
                    totals[worker - 1] += abs(float(bucket.decode(message, context).sum())) / 4
        return update(self, round, *args)

    monkeypatch.setattr(OuterModel, "update", add_up)
    return totals


@pytest.fixture
def sums(monkeypatch):
    """Make rounds add the changes up, so that each entry of a column of `count_up` counts its worker's steps."""
    monkeypatch.setattr(rule, "compute_weights", lambda efforts, *_: dict.fromkeys(efforts, 1.0))


@pytest.mark.slow
@pytest.mark.parametrize("weighting", ["samples", "equal"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_slow_worker_counts_by_its_samples_or_like_the_others(world, program, weighting):
    for number, seconds in enumerate((0.1, 0.41)):
        settings = {"count": 400, "steps": 400, "workers": 2, "weighting": weighting}
        world.start(count_up, number, seconds=seconds, **settings, **PROGRAMS[program])
    (columns, fast), (_, slow) = world.run()
    assert (fast, slow) == pytest.approx((400, 98), abs=4)
    assert world.now < 42  # nobody has waited for it
    assert world.count_steps() == {0: fast, 1: slow}
    # FedNova: each worker's share of the objective, times the mean length of a change.
    shares = torch.tensor([fast, slow] if weighting == "samples" else [1, 1], dtype=torch.float64)
    shares /= shares.sum()
    length = shares @ torch.tensor([fast, slow], dtype=torch.float64)
    torch.testing.assert_close(columns[:2], shares * length, rtol=0.1, atol=0)
    notes = [sum("Each trained sample counts once" in line for line in each.lines) for each in world.machines]
    assert notes == [0, weighting == "samples"]


@pytest.mark.integration
@pytest.mark.parametrize(("seconds", "notes"), [(0.1, 0), (0.41, 1)])
def test_a_newcomer_is_called_slow_only_if_it_is(world, seconds, notes):
    settings = {"count": 300, "steps": 300, "program": "local_sgd", "period": 20}
    world.start(count_up, 0, seconds=0.1, **settings)
    newcomer = world.start(count_up, 1, at=3.75, seconds=seconds, **settings)
    world.run()
    assert sum("Each trained sample counts once" in line for line in newcomer.lines) == notes


@pytest.mark.integration
def test_a_worker_with_larger_batches_counts_more(world):
    for number, samples in enumerate((30, 10)):
        world.start(count_up, number, count=40, steps=40, workers=2, samples=samples, **PROGRAMS["streaming_sgd"])
    assert world.run()[0][0][:2].tolist() == pytest.approx([30, 10])


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_workers_of_nearly_equal_speeds_are_in_all_rounds(world, program):
    draws = random.Random(0)
    for number in range(4):
        seconds = lambda _: draws.uniform(0.09, 0.11)  # noqa: E731
        world.start(count_up, number, count=80, steps=80, workers=4, seconds=seconds, **PROGRAMS[program])
    assert min(made for _, made in world.run()) >= 74
    assert all(len(each.steps) == 4 for each in world.rounds)
    assert world.now < 8.6


@pytest.mark.integration
def test_a_distant_worker_that_lags_a_little_stays_in_time(world):
    for number, seconds in enumerate((0.1, 0.105)):
        settings = PROGRAMS["streaming_sgd"] | {"fragments": 12, "latency": 0.15}
        world.start(count_up, number, count=150, steps=150, workers=2, seconds=seconds, **settings)
    world.run()
    assert not any(each.late for each in world.rounds)
    assert world.rounds[-2].time < 16


@pytest.mark.promise
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("program", PROGRAMS)
def test_broken_connections_lose_no_step_and_count_none_twice(world, applied, program, seed):
    draws = random.Random(seed)
    for number in range(3):
        settings = {"count": 100, "steps": 100, "workers": 3, "latency": 0.04, "rate": 4000}
        machine = world.start(count_up, number, seconds=0.1 + 0.04 * number, **settings, **PROGRAMS[program])
        for start in (1, 4):
            world.at(start + draws.random(), lambda machine=machine: machine.cut(draws.choice([0.05, 0.3, 1.9])))
    results = world.run()
    require_same([columns for columns, _ in results])
    for number, (_, made) in enumerate(results):
        assert applied[number] == pytest.approx(made)


@pytest.mark.integration
def test_an_update_that_arrives_again_after_its_round_counts_once(world, applied, monkeypatch):
    settings = {"count": 40, "steps": 40, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    slow = world.start(count_up, 1, seconds=0.55, **settings)
    receive = world.receive

    def receive_twice(machine, arrival):
        receive(machine, arrival)
        if machine is slow and isinstance(arrival.packet.header, Update):
            world.after(0.25, lambda: slow.connection and receive(machine, arrival))

    monkeypatch.setattr(world, "receive", receive_twice)
    _, (_, made) = world.run()
    assert applied[1] == pytest.approx(made)


@pytest.mark.slow
@pytest.mark.parametrize("time", [0.15, 0.6, 0.8, 0.9, 1.0, 1.1, 1.2, 1.3])
def test_a_long_break_loses_no_step_at_the_start_or_when_the_pace_changes(world, applied, time):
    settings = {"program": "auto", "steps": 150, "workers": 2, "codec": "identity"}
    world.start(count_up, 0, count=150, **settings)
    distant = world.start(count_up, 1, count=50, latency=0.03, **settings)
    world.at(time, lambda: distant.cut(5))
    world.run()
    assert any("has left" in line for each in world.machines for line in each.lines)
    assert count_models(distant) == 1
    assert applied[1] == pytest.approx(50, abs=1e-6)


@pytest.mark.integration
def test_a_worker_catches_up_by_results_after_a_short_break_and_by_the_model_after_a_long_one(world):
    settings = {"count": 100, "steps": 100, "workers": 3, **PROGRAMS["streaming_sgd"]}
    steady, short, long = (world.start(count_up, number, **settings) for number in range(3))
    world.at(2, lambda: short.cut(0.3))
    world.at(2, lambda: long.cut(3))
    require_same([columns for columns, _ in world.run()])
    assert [count_models(each) for each in (steady, short, long)] == [0, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_hung_worker_delays_one_round_and_gets_no_endless_results(world, applied, program):
    settings = {"count": 200, "steps": 200, "workers": 2, **PROGRAMS[program]}
    world.start(count_up, 0, **settings)
    hung = world.start(count_up, 1, seconds=lambda step: 12 if step == 20 else 0.1, **settings)
    (columns, _), (_, made) = world.run()
    assert world.now < 20.7
    assert sum(1 in each.late for each in world.rounds) > 10
    assert count_models(hung) == 1
    assert sum(30 < getattr(each.header, "step", 0) < 130 for each in hung.received) < 10
    assert applied[1] == pytest.approx(made - (6 if program == "local_sgd" else 2.5))  # old progress is dropped
    assert any("too old to be used" in line for line in hung.lines)
    assert columns[0] > 140  # alone, its steps have had their full length


@pytest.mark.slow
def test_a_stream_keeps_late_progress_of_the_same_phase_of_the_run(world, applied):
    settings = {"count": 450, "steps": 450, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    world.start(count_up, 1, seconds=lambda step: 4 if step == 380 else 0.1, **settings)
    _, (_, made) = world.run()
    assert made < 415
    assert applied[1] == pytest.approx(made)


@pytest.mark.integration
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_newcomer_gets_model_and_step_and_a_killed_worker_stops_nobody(world, program):
    settings = {"count": 100, "steps": 100, **PROGRAMS[program]}
    world.start(count_up, 0, **settings)
    killed = world.start(count_up, 1, **settings)
    world.at(3.03, killed.kill)
    newcomer = world.start(count_up, 1, at=5.0, rate=2500, latency=0.01, **settings)
    (columns, _), (same, made) = world.run()
    assert torch.equal(columns, same)
    assert 45 < made <= 50
    assert count_models(newcomer) == 1
    assert world.now < 11.5
    assert float(columns.sum()) == pytest.approx(100, abs=8)


@pytest.mark.integration
def test_the_run_waits_for_its_workers_and_begins_with_the_weights_of_the_first(world):
    def create(seed):
        model, optimizer = machines.create()
        model[0].weight.data += seed
        return model, optimizer

    for number, at in ((1, 0.0), (0, 9.0)):
        settings = {"workers": 2, "period": 4, "overlap": 0, "codec": "identity"}
        world.start(train, number, at=at, create=lambda number=number: create(number), **settings)
    require_same(world.run(), machines.train_by_hand(2, 10, 4))
    assert "the run begins when all its `workers` have joined; still missing: 1" in world.lines


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("others", [0, 1])
def test_a_worker_that_leaves_early_delivers_its_steps_and_the_run_goes_on(world, applied, program, others):
    settings = {"steps": 100, "workers": 1 + others, **PROGRAMS[program]}
    world.start(count_up, 0, count=21, **settings)
    world.start(count_up, 1, at=0.0 if others else 5.0, count=100, **settings)
    (early, _), (columns, made) = world.run()
    assert "has left at step 21 of 100" in world.machines[0].lines[-1]
    assert applied[0] == pytest.approx(21)
    assert early[0] == pytest.approx(columns[0])
    assert made == pytest.approx(100 if others else 79, abs=1)


@pytest.mark.slow
@pytest.mark.parametrize("latency", [0.25, 0.3, 0.35, 0.4])
def test_a_distant_worker_that_leaves_early_does_not_wait_for_the_end_of_the_run(world, latency):
    settings = {"program": "streaming_sgd", "fragments": 4, "codec": "identity", "steps": 200, "workers": 2}
    world.start(count_up, 0, count=200, copies=64, **settings)
    world.start(count_up, 1, count=10, copies=64, latency=latency, **settings)
    world.run()
    assert re.search(r"has left at step \d\d of 200", world.machines[1].lines[-1])


@pytest.mark.integration
def test_loops_that_end_a_few_steps_early_end_the_run(world):
    for number, count in enumerate((97, 98)):
        world.start(count_up, number, count=count, steps=100, workers=2, **PROGRAMS["streaming_sgd"])
    results = world.run()
    require_same([columns for columns, _ in results])
    assert world.stored[0].is_over
    assert world.stored[0].step == 98


@pytest.mark.promise
@pytest.mark.parametrize("keeps_folder", [True, False])
@pytest.mark.parametrize("time", [3.02, 3.055, 3.07, 3.09])
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_restarted_server_recovers_the_workers_model(monkeypatch, sums, program, time, keeps_folder):
    world = World(monkeypatch, store_every=1000)
    for number in range(2):
        settings = {"count": 60, "steps": 60, "workers": 2, "latency": 0.02 + 0.01 * number}
        world.start(count_up, number, **settings, **PROGRAMS[program])
    world.at(time + (0.2 if program == "local_sgd" else 0), lambda: world.crash(1.0, keeps_folder))
    results = world.run()
    require_same([columns for columns, _ in results])
    for number, (columns, made) in enumerate(results):
        assert made - 2 <= columns[number] <= made
    assert any("is newer" in line for line in world.lines) == keeps_folder


@pytest.mark.slow
@pytest.mark.parametrize("keeps_folder", [True, False])
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_result_that_only_one_worker_has_got_before_a_crash_counts_once(monkeypatch, sums, program, keeps_folder):
    world = World(monkeypatch, store_every=1000)
    settings = {"count": 32, "steps": 32, "workers": 2, **PROGRAMS[program]}
    near, far = (world.start(count_up, number, latency=0.01 + 0.02 * number, **settings) for number in range(2))
    deliver = near.deliver

    def deliver_and_crash(arrival):
        deliver(arrival)
        if arrival.packet.header.kind == "result" and arrival.packet.header.step == 16:
            world.crash(0.5, keeps_folder)

    near.deliver = deliver_and_crash
    (columns, _), (_, made) = world.run()
    assert count_models(far) == 1
    assert columns[:2].tolist() == [32, made]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1000) if os.environ.get("QUORATE_ALL_CASES") else [*range(12), 347])
def test_a_random_history_of_failures_ends_with_one_model_and_counts_no_step_twice(monkeypatch, tmp_path, sums, seed):
    monkeypatch.chdir(tmp_path)
    draws = random.Random(seed)
    world = World(monkeypatch, store_every=draws.choice([1, 7, 1000]))
    fragments = {"program": "diloco", "period": 2, "fragments": 3, "outer_optimizer": "sgd"}
    settings = draws.choice([*PROGRAMS.values(), {"program": "auto"}, {"program": "auto"}, fragments])
    settings = {"count": 80, "steps": 80, "codec": "identity", **settings}
    for number in range(3):
        link = {"latency": draws.choice([0.001, 0.04, 0.2]), "rate": draws.choice([3e3, 1e5])}
        machine = world.start(count_up, number, seconds=draws.choice([0.1, 0.11, 0.3]), **link, **settings)
        for _ in range(2):
            world.at(draws.uniform(0, 9), partial(machine.cut, draws.choice([0.05, 0.5, 3.0])))
    world.at(draws.uniform(0, 8), draws.choice(world.machines).kill)
    world.at(min(7.9, draws.uniform(0, 9)), partial(world.crash, draws.choice([0.1, 2.0]), draws.random() < 0.8))
    world.run(raises=False)
    assert not world.list_faults()
    survivors = [each for each in world.machines if not each.is_killed]
    # A worker that was away when the server went back to an older model refuses to follow.
    assert all(each.error is None or "the server's folder holds" in str(each.error) for each in survivors)
    finished = [each for each in survivors if each.error is None]
    assert (finished != survivors) == any(tmp_path.iterdir())
    for machine in finished:
        columns, made = machine.result
        assert torch.equal(columns, finished[0].result[0])
        assert -1e-6 <= columns[machine.number] <= made + 1e-6
        assert float(columns.sum()) > 40


@pytest.mark.integration
def test_a_restarted_server_continues_with_its_outer_momentum_and_codec(monkeypatch):
    def run(crashes):
        world = World(monkeypatch)
        for number in range(2):
            world.start(train, number, count=16, steps=16, workers=2, period=4, overlap=1, codec="int4")
        if crashes:
            world.at(1.05, lambda: world.crash(2.0))
        return world.run()

    require_same([*run(crashes=True), *run(crashes=False)])


@pytest.mark.integration
def test_a_worker_saves_its_model_instead_of_following_a_stored_other_run(world, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"count": 100, "steps": 100, "period": 4}
    first = world.start(train, 0, **settings)
    world.at(5.0, lambda: first.cut(9.0))
    world.at(5.1, lambda: world.crash(1.0, keeps_folder=False))
    world.start(train, 1, at=11.0, **settings)
    world.at(12.0, lambda: world.crash(0.1))
    world.run(raises=False)
    assert isinstance(first.error, RunError)
    assert "holds another run" in first.error.problem
    (saved,) = tmp_path.glob("*-step-48.safetensors")
    machines.create()[0].load_state_dict(load_file(saved))


@pytest.mark.integration
def test_a_worker_whose_copy_differs_gets_the_whole_model(world):
    settings = {"count": 30, "steps": 30, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    faulty = world.start(count_up, 1, **settings)
    deliver = faulty.deliver

    def damage(arrival):
        header, tensors = arrival.packet
        if getattr(header, "step", 0) == 10 and tensors and not isinstance(header, Welcome):
            arrival = arrival._replace(packet=Packet(header, {name: (2 * each,) for name, (each,) in tensors.items()}))
        deliver(arrival)

    faulty.deliver = damage
    (columns, _), (same, _) = world.run()
    assert torch.equal(columns, same)
    assert columns[:2].tolist() == pytest.approx([15, 15], abs=0.6)
    assert count_models(faulty) == 1


def lie(packet, factor=-1000.0, step=10**6):
    """Magnify a packet's numbers, and claim to be far ahead."""
    header, tensors = packet
    if isinstance(header, Update):
        header = header.model_copy(update={"step": step, "has_ended": True, "is_done": True, "step_seconds": 1e-6})
    elif isinstance(header, Upload) and header.version > 0:
        header = header.model_copy(update={"step": step})
    else:
        return packet
    return Packet(
        header, {name: tuple((factor * each).to(each.dtype) for each in message) for name, message in tensors.items()}
    )


@pytest.mark.integration
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_liar_sets_neither_model_nor_step_nor_end(monkeypatch, program):
    world = World(monkeypatch, store_every=1000)
    settings = {"count": 40, "steps": 40, "workers": 3, "aggregator": "median", **PROGRAMS[program]}
    for number in range(3):
        world.start(lambda machine, **own: count_up(_AsFirst(machine), **own), number, **settings)
    world.machines[0].tamper = lie
    world.at(2.05, lambda: world.crash(0.5))
    _, (columns, made), _ = world.run()
    assert made == 40
    assert float(columns[0]) == pytest.approx(40, abs=1e-6)
    steps = [each.step for each in world.rounds]
    assert max(second - first for first, second in pairwise(steps)) <= 8


@pytest.mark.integration
@pytest.mark.parametrize("factor", [1.0, -1000.0])
def test_a_robust_server_recovers_from_the_workers_that_have_survived_it(monkeypatch, factor):
    world = World(monkeypatch, store_every=1000)
    settings = {"count": 40, "steps": 40, "workers": 3, "aggregator": "median", **PROGRAMS["streaming_sgd"]}
    for number, at in enumerate((0.0, 0.0, 0.0, 20.0)):
        world.start(lambda machine, **own: count_up(_AsFirst(machine), **own), number, at=at, **settings)
    world.machines[0].tamper = partial(lie, factor=factor) if factor < 0 else world.machines[0].tamper
    world.at(2.05, lambda: (world.crash(0.5), world.machines[2].kill(), world.machines[1].cut(10)))
    _, (columns, _), _ = world.run()
    assert any("model of `w0`, `w1`, which is newer" in line for line in world.lines)
    assert float(columns[0]) == pytest.approx(40, abs=4) if factor > 0 else 15 < float(columns[0]) <= 41


@pytest.mark.integration
def test_a_liar_that_claims_to_have_a_running_model_does_not_supply_the_first_one(world):
    settings = {"count": 10, "steps": 10, "workers": 3, "aggregator": "median", **PROGRAMS["streaming_sgd"]}
    for number in range(3):
        world.start(count_up, number, **settings)
    liar = world.machines[2]
    connect = liar.connect

    def claim():
        liar.hello = liar.hello.model_copy(update={"training": 5, "version": 100})
        connect()

    liar.connect = claim
    world.run()
    assert "the run begins with the model of `w0`" in world.lines


class _AsFirst:
    """A machine that trains on the data of the first one."""

    number = 0

    def __init__(self, machine):
        self.sleep = machine.sleep


@pytest.mark.integration
def test_a_robust_round_waits_for_as_many_workers_as_it_needs(world):
    for number, at in enumerate((0.0, 0.0, 7.0)):
        world.start(count_up, number, at=at, count=20, steps=20, aggregator="median", **PROGRAMS["streaming_sgd"])
    world.run()
    assert world.rounds[0].time > 7
    assert any(each.startswith("step 0: waiting for workers; a round needs 3, and has 2") for each in world.lines)


@pytest.mark.integration
@pytest.mark.parametrize("codec", ["identity", "int2"])
def test_an_update_with_nan_is_left_out_and_reported(world, codec):
    def spoil(packet):
        if not isinstance(packet.header, Update) or packet.header.step != 5:
            return packet
        tensors = {name: (*each[:-1], each[-1] * torch.nan) for name, each in packet.tensors.items()}
        return Packet(packet.header, tensors)

    for number in range(2):
        world.start(count_up, number, program="streaming_sgd", count=12, steps=12, workers=2, codec=codec)
    world.machines[1].tamper = spoil
    assert world.run()[0][0].isfinite().all()
    assert world.list_faults() == [1]


@pytest.mark.integration
def test_a_very_late_outer_gradient_is_not_used(world, applied):
    settings = {"program": "local_sgd", "period": 2, "codec": "identity", "count": 100, "steps": 100, "workers": 2}
    world.start(count_up, 0, **settings)
    late = world.start(count_up, 1, latency=0.05, **settings)
    world.at(1.18, lambda: late.cut(5))
    _, (_, made) = world.run()
    assert applied[1] == pytest.approx(made - 4)
    assert any("its unsent progress is too old" in line for line in late.lines)
    assert any("steps late, and is not used" in line for line in world.lines)


@pytest.mark.integration
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_last_round_waits_for_the_step_of_a_slow_worker(world, program):
    for number, seconds in enumerate((0.1, 1.9)):
        world.start(count_up, number, count=40, steps=40, workers=2, seconds=seconds, **PROGRAMS[program])
    _, (_, made) = world.run()
    assert world.count_steps() == {0: 40, 1: made}
    assert world.rounds[-1].late == []
    assert 5.6 < world.rounds[-1].time < 5.8


@pytest.mark.integration
def test_the_run_ends_without_a_worker_that_hangs_which_gets_the_last_model_later(world):
    settings = {"count": 60, "steps": 60, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    world.start(count_up, 1, seconds=lambda step: 50 if step == 5 else 0.1, **settings)
    require_same([columns for columns, _ in world.run()])
    assert world.rounds[-1].time < 8
    assert not world.server.lacks_last_model(1)


@pytest.mark.integration
def test_a_late_update_of_a_stream_counts_fully(world, applied):
    settings = {"count": 100, "steps": 100, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    late = world.start(count_up, 1, latency=0.05, **settings)
    world.at(1.18, lambda: late.cut(5))
    _, (_, made) = world.run()
    assert applied[1] == pytest.approx(made)


@pytest.mark.integration
@pytest.mark.parametrize(("away", "begins"), [(4.0, 4.0), (20.0, 6.0)])
def test_a_restarted_server_waits_five_seconds_for_its_workers(monkeypatch, away, begins):
    world = World(monkeypatch)
    settings = {"count": 60, "steps": 60, "workers": 2, **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    absent = world.start(count_up, 1, **settings)
    world.at(2.05, lambda: (absent.cut(away), world.crash(1.0)))
    require_same([columns for columns, _ in world.run()])
    assert min(each.time for each in world.rounds if each.time > 2.05) == pytest.approx(2.05 + begins, abs=0.3)


@pytest.mark.integration
def test_a_server_without_its_folder_waits_for_the_worker_with_the_newest_model(monkeypatch, sums):
    world = World(monkeypatch)
    settings = {"count": 100, "steps": 100, "workers": 2, **PROGRAMS["streaming_sgd"]}
    stale, newest = (world.start(count_up, number, **settings) for number in range(2))
    world.at(1.0, lambda: stale.cut(4.0))
    world.at(4.0, lambda: (newest.cut(4.0), world.crash(0.5, keeps_folder=False)))
    _, (columns, made) = world.run()
    assert "the run begins with the model of `w1`" in world.lines
    assert made - 2 <= columns[1] <= made


@pytest.mark.slow
@pytest.mark.parametrize("keeps_folder", [True, False])
@pytest.mark.parametrize(("away", "hangs", "wins"), [(9.0, 0, True), (18.0, 0, False), (1.5, 70, True)])
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_newest_progress_wins_whoever_connects_first(monkeypatch, sums, program, away, hangs, wins, keeps_folder):
    world = World(monkeypatch, store_every=1000)
    settings = {"count": 400, "steps": 200, **PROGRAMS[program]}
    old = world.start(count_up, 0, seconds=lambda step: hangs if hangs and step == 49 else 0.1, **settings)
    world.at(4.95, lambda: (old.cut(away), world.crash(1.0, keeps_folder)))
    new = world.start(count_up, 1, at=7.0, seconds=0.21, **settings)
    (columns, made), (same, _) = world.run()
    assert torch.equal(columns, same)
    assert made - int(columns[0]) in (range(3) if wins else range(48, 65))  # it trains on until a round is overdue
    assert any("are dropped" in line for line in world.lines) == wins
    assert any(kind == "lost" for _, kind, _ in world.problems) != wins
    assert any("replaces this worker's model" in line for line in new.lines) == wins


@pytest.mark.integration
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_restarted_worker_begins_with_the_runs_model_and_its_updates_count_anew(world, sums, program):
    settings = {"count": 80, "steps": 80, "workers": 2, **PROGRAMS[program]}
    world.start(count_up, 0, **settings)
    world.at(3.25, world.start(count_up, 1, **settings).kill)
    world.start(count_up, 1, at=4.0, **settings)
    (columns, own), (_, made) = world.run()
    assert columns[0] == own
    assert columns[1] == pytest.approx(32 + made, abs=0.51)
    assert world.count_steps()[1] == 32 + made


@pytest.mark.integration
def test_a_change_of_the_pace_loses_no_step_and_counts_none_twice(world, sums):
    for number, latency in enumerate((0.001, 0.13)):
        world.start(count_up, number, program="auto", count=60, steps=60, workers=2, codec="identity", latency=latency)
    for number, (period, fragments) in enumerate([(1, 5), (2, 2), (1, 3)], 1):
        pace = Pace(number=10 * number, period=period, fragments=fragments)
        world.at(1.3 * number, lambda pace=pace: setattr(world.server._chooser, "choose", lambda *_: pace))
    results = world.run()
    assert {each.pace.number for each in world.rounds} >= {10, 20, 30}
    assert results[0][0][:2].tolist() == [made for _, made in results]
    assert [count_models(each) for each in world.machines] == [0, 0]


@pytest.mark.integration
@pytest.mark.parametrize("name", ["statistics", "0.0"])
def test_huge_values_are_left_out(world, name):
    def spoil(packet):
        if not isinstance(packet.header, Update) or packet.header.step != 4:
            return packet
        return Packet(packet.header, {**packet.tensors, name: (packet.tensors[name][0] - 1e20,)})

    for number in range(2):
        world.start(train, number, program="local_sgd", period=4, workers=2, codec="identity")
    world.machines[1].tamper = spoil
    assert all(each.abs().max() < 100 for each in world.run()[0].values())
    assert world.list_faults() == [1]


@pytest.mark.integration
def test_a_residual_does_not_count_twice_when_a_restarted_server_drops_an_update(monkeypatch):
    world = World(monkeypatch, store_every=1000)
    codec = {"name": "top_k", "ratio": 0.5}
    world.start(
        count_up, 0, program="local_sgd", count=80, steps=80, period=4, width=1, codec=codec, downlink="identity"
    )
    world.at(2.0005, lambda: world.crash(1.0))
    ((columns, _),) = world.run()
    assert any("is newer" in line for line in world.lines)
    assert float(columns[0]) == pytest.approx(78)  # half of the last period is still in the residual


@pytest.mark.integration
def test_the_statistics_of_a_late_update_take_no_other_workers_values_for_progress(world):
    def script(machine, **settings):
        model, optimizer = machines.create()
        with quorate.distributed(model, optimizer, "local_sgd", period=8, steps=12, workers=2, **settings):
            for _ in range(12):
                machine.sleep(0.1)
                model[1].running_mean.fill_(10 * machine.number)
                optimizer.step()
        return float(model[1].running_mean[0])

    world.start(script, 0)
    late = world.start(script, 1)
    world.at(0.75, lambda: late.cut(0.2))
    assert world.run() == pytest.approx([5, 5], abs=0.5)
    assert len(world.rounds[0].steps) == 1


@pytest.mark.integration
@pytest.mark.parametrize("steps", [12, 13, None])
def test_a_late_update_at_the_end_has_its_usual_weight(world, steps):
    settings = {"count": 12, "steps": steps, "workers": 2, **PROGRAMS["local_sgd"]}
    world.start(count_up, 0, **settings)
    late = world.start(count_up, 1, **settings)
    world.at(0.75, lambda: late.cut(0.2))
    (columns, _), (_, made) = world.run()
    assert [sorted(each.steps) for each in world.rounds] == [[0], [1], [0, 1]]
    assert float(columns[1]) == pytest.approx(made / 2)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda header, tensors: Packet(header.model_copy(update={"fragments": (2,)}), tensors), "fragment 2 of 2"),
        (lambda header, tensors: Packet(header, {}), "a message without `1.0`"),
        (lambda header, tensors: Packet(header, {"1.0": (tensors["1.0"][0][1:],)}), "`1.0` as "),
        (lambda header, tensors: Packet(header, {"1.0": (tensors["1.0"][0].float(),)}), "`1.0` as "),
        (lambda header, tensors: Packet(Call(step=1)), "an unexpected `call`"),
    ],
)
def test_a_message_of_another_form_is_refused(world, change, says):
    worker = world.start(count_up, 0, count=4, **PROGRAMS["streaming_sgd"])
    worker.tamper = lambda packet: change(*packet) if isinstance(packet.header, Update) else packet
    with pytest.raises(InvalidMessage, match=says):
        world.run()


@pytest.mark.integration
def test_a_worker_whose_last_statistics_differ_gets_the_whole_model(world):
    faulty, _ = (world.start(train, number, program="local_sgd", steps=10, workers=2) for number in range(2))
    deliver = faulty.deliver

    def damage(arrival):
        header, tensors = arrival.packet
        if header.kind == "result" and header.is_last:
            arrival = arrival._replace(
                packet=Packet(header, {**tensors, "statistics": (tensors["statistics"][0] + 1,)})
            )
        deliver(arrival)

    faulty.deliver = damage
    require_same(world.run())
    assert count_models(faulty) == 1


@pytest.mark.integration
def test_a_worker_that_has_ended_counts_as_no_change_in_a_robust_round(world):
    settings = {"steps": 100, "workers": 3, "aggregator": "median", **PROGRAMS["local_sgd"]}
    for number, count in enumerate((100, 100, 95)):
        world.start(lambda machine, **own: count_up(_AsFirst(machine), **own), number, count=count, **settings)
    results = world.run()
    assert [float(columns[0]) for columns, _ in results] == pytest.approx([100] * 3)


@pytest.mark.integration
def test_a_liar_does_not_end_a_run_of_unknown_length_or_call_the_others(world):
    settings = {"count": 40, "workers": 4, "aggregator": "median", **PROGRAMS["streaming_sgd"]}
    for number in range(4):
        world.start(lambda machine, **own: count_up(_AsFirst(machine), **own), number, **settings)
    world.machines[3].tamper = lie
    assert [made for _, made in world.run()[:3]] == [40] * 3
    assert world.rounds[-1].step == 40


@pytest.mark.slow
def test_the_weights_follow_a_worker_that_becomes_slow(world):
    settings = {"count": 300, "steps": 300, "workers": 2, "weighting": "equal", **PROGRAMS["streaming_sgd"]}
    world.start(count_up, 0, **settings)
    world.start(count_up, 1, seconds=lambda step: 0.1 if step < 100 else 0.41, **settings)
    (columns, _), _ = world.run()
    assert float(columns[1] / columns[0]) == pytest.approx(1, abs=0.15)


def test_a_dropped_update_is_blended_as_if_it_had_been_the_only_one(monkeypatch):
    world = World(monkeypatch, store_every=1000)
    settings = {"count": 24, "steps": 24, "period": 4, "merge": "blend", "outer_optimizer": "sgd"}
    world.start(count_up, 0, program="diloco", **settings)
    world.at(2.0005, lambda: world.crash(0.25))
    ((columns, _),) = world.run()
    assert 18 < float(columns[0]) < 21.1  # a blend loses half of the steps since each update, and adds none


@pytest.mark.integration
def test_the_last_round_waits_for_uploads_as_long_as_the_first_one_has_taken(world):
    settings = {"program": "streaming_sgd", "fragments": 16, "codec": "identity", "workers": 2, "copies": 16}
    world.start(count_up, 0, count=20, rate=200, seconds=0.4, **settings)
    world.start(count_up, 1, count=100, rate=200, seconds=0.4, **settings)
    world.run()
    assert world.rounds[-1].late == []


@pytest.mark.integration
def test_robust_workers_that_all_leave_early_do_not_wait_for_others(world):
    settings = {"count": 12, "steps": 100, "workers": 3, "aggregator": "median", **PROGRAMS["local_sgd"]}
    for number in range(4):
        world.start(count_up, number, latency=0.001 + 0.02 * number, **settings)
    world.at(0.85, lambda: world.machines[3].cut(0.3))
    world.run(until=10)
    assert any("has left" in line for each in world.machines for line in each.lines)


def test_a_server_that_takes_a_newer_model_keeps_its_stored_outer_momentum(monkeypatch):
    world = World(monkeypatch, store_every=2)
    world.start(count_up, 0, program="diloco", count=16, steps=16, period=4, overlap=0, codec="identity")
    world.at(1.35, lambda: world.crash(0.5))
    ((columns, _),) = world.run()
    assert any("the outer optimizer's state is that of step 8" in line for line in world.lines)
    velocities = [4, 4 + 0.9 * 4, 4 + 0.9 * 7.6, 4 + 0.9 * 7.6]  # the fourth follows from the second again
    assert float(columns[0]) == pytest.approx(sum(0.7 * (4 + 0.9 * each) for each in velocities))


@pytest.mark.integration
def test_a_late_worker_says_that_a_robust_run_leaves_its_last_steps_out(world):
    settings = {"count": 12, "steps": 12, "workers": 4, "aggregator": "median", **PROGRAMS["local_sgd"]}
    workers = [world.start(count_up, number, **settings) for number in range(4)]
    world.at(0.75, lambda: workers[3].cut(0.2))
    world.run()
    assert [sum("last steps are left out" in line for line in each.lines) for each in workers] == [0, 0, 0, 1]
