from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.core.trees import nest
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.aggregators.median import median
from quorate.exchange.exchange import Exchange
from quorate.programs import auto as auto_module
from quorate.programs.auto import auto
from quorate.programs.auto_choice.handover import HandoverNode
from quorate.programs.auto_choice.timings import Forecaster, Timings
from quorate.programs.auto_choice.ways import CHOICE, DIFFERENT_DATA, OWN_WEIGHTS, Way
from quorate.programs.local_sgd import local_sgd
from quorate.programs.local_steps.planner import (
    Workers,
)
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs.returned_model import model_at_step
from quorate.tasks.digits import digits
from quorate.tasks.partitions.by_size import by_size
from quorate.tasks.partitions.iid import iid
from quorate.tasks.partitions.shards import shards
from quorate.training.optimizer import Optimizer
from quorate.training.own_optimizer import OwnOptimizer
from quorate.training.rate_tolerance import Tolerance
from quorate.training.script import Data
from quorate.training.training import Training
from tests.programs.recorders import Memory
from tests.tiny import classes, simulate, training

ADAM, LARGE = Optimizer("adam", {"lr": 0.01}), 10_000  # parameters


def model():
    return torch.nn.Sequential(torch.nn.Linear(6, LARGE // 10), torch.nn.Tanh(), torch.nn.Linear(LARGE // 10, 3))


class Kept(Memory):
    """Keeps the steps of a run that takes no checkpoints."""

    def should_checkpoint(self, step):
        return False


def cluster(rate, latency=1e-3, speeds=(1e-3, 1e-3), **more):
    node = [{"ranks": [rank], "seconds_per_sample": each} for rank, each in enumerate(speeds)]
    return Cluster(uplink=rate, downlink=rate, latency=latency / 2, node=node, **more)


def run(machines, steps=48, memory=None, made=None, **more):
    """Return the virtual seconds of a run, what its ranks return, and the way of each step."""
    size = len(machines.node)
    made, memory, trace = made or training(classes(model, n=400), size), memory or Kept(), Trace(size)
    settings = {"exchange": Exchange(), "optimizer": ADAM, "steps": steps, "batch": 16, **more}
    program = partial(auto, training=made, **settings)
    ends = Simulator(size, machines, trace=trace, recorder=memory).run(program)
    assert all(torch.equal(each, ends[0]) for each in ends[1:])
    ways = [
        Way.from_state(nest(memory.kept[0, step][0])[CHOICE])
        for step in range(1, steps + 1)
        if (0, step) in memory.kept
    ]
    return trace.seconds, ends[0], ways


@pytest.mark.integration
def test_on_a_fast_network_gradients_are_averaged_without_loss():
    seconds, _, ways = run(cluster(1.25e9, 1e-4))
    assert (ways[-1].alone, ways[-1].period, ways[-1].codec) == (-1, 1, "dense")
    assert seconds == pytest.approx((48 + 4) * 16e-3, rel=0.2)  # with some to measure


def test_strategy_state_round_trips_and_older_states_load():
    way = Way(period=8, codec="int8", until=96, seconds=0.5, gain=1.5)
    full = replace(way, overlap=3, left_out=(1, 4), reason=DIFFERENT_DATA, evidence=0.5, lookahead=1.0)
    state = full.state()
    assert Way.from_state(state) == full
    assert Way.from_state({"way": state["way"][:5], "forecast": state["forecast"][:2]}) == way


@pytest.mark.slow
def test_eight_workers_keep_synchronous_steps_where_two_stream():
    def choose(size, **more):
        return run(cluster(1.7 * LARGE, 0.02, speeds=[0.3 / 16] * size), 8, **more)[2][0]

    assert (choose(2).codec, choose(2).lookahead) == ("int2", 1)
    assert choose(2, optimizer=Optimizer("adam", {"betas": (0.5, 0.9)})).lookahead == 0
    assert str(choose(8)).startswith("synchronous_sgd, int4, reduce_scatter; local steps")


@pytest.mark.integration
def test_as_loop_chooses_like_a_script():
    # As in a real loop: a stream from the first step, the fewest fragments that fit, and no worker that trains alone.
    ways = run(cluster(1e5, 1e-3), 12, as_loop=True)[2]
    assert (ways[0].streams, ways[0].period, ways[0].until) == (True, 16, 3)
    assert (ways[-1].streams, ways[-1].lookahead) == (True, 1)
    unequal = cluster(1.25e9, 1e-4, speeds=(1e-3, 1e-1))
    assert run(unequal, 8)[2][-1].alone == 0
    seconds, _, ways = run(unequal, 8, as_loop=True)
    assert ways[-1].uses_all
    assert seconds == pytest.approx(8 * 16 * 1e-1, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 0.4, 0.04])
def test_a_loop_sends_what_its_links_carry_and_nobody_waits(bits):
    step_seconds = 0.25
    machines = cluster(bits * LARGE / 8 / step_seconds, 20e-3, speeds=[step_seconds / 16] * 4)
    short, long = (run(machines, steps, as_loop=True) for steps in (70, 140))
    way = long[2][-1]
    assert (way.streams, way.rounds.scatter, way.adaptive_rate) == (True, True, True)
    # Each worker sends 1.5 times its message, of one or two bits an entry.
    assert 1.5 / bits <= way.period <= 3.5 / bits + 2
    assert long[0] - short[0] <= (70 + way.interval) * step_seconds * 1.1


@pytest.mark.slow
def test_on_a_slow_network_less_is_sent():
    seconds, _, ways = run(cluster(4e5, 10e-3), 200)
    assert ways[-1].alone < 0
    assert ways[-1].period > 1 or ways[-1].codec != "dense"
    assert 200 * 32e-3 / seconds > 1.2  # one machine's time for the same samples


@pytest.mark.slow
@pytest.mark.parametrize(("name", "first", "last"), [("adam", 1.42, 2.0), ("sgd", 1.0, 1.0)])
def test_adaptive_optimizers_take_longer_local_steps_once_these_are_stable(monkeypatch, name, first, last):
    factors = []

    async def noted(node, training, exchange, *, learning_rate, **more):
        factors.append(learning_rate(0, node.size))
        return await local_sgd(node, training, exchange, learning_rate=learning_rate, **more)

    monkeypatch.setattr("quorate.programs.auto.local_sgd", noted)
    monkeypatch.setattr("quorate.programs.auto_choice.timings.can_stream", lambda _: False)
    run(cluster(1e7, 10e-3, speeds=[1e-3] * 4), 32, optimizer=Optimizer(name, {"lr": 1e-4}))
    assert (factors[0], factors[-1]) == pytest.approx((first, last))


@pytest.mark.integration
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_averages_are_not_delayed_if_the_optimizer_has_momentum(momentum, is_own):
    sgd = Optimizer("sgd", {"lr": 0.01, "momentum": momentum})
    if is_own:
        sgd = OwnOptimizer("make", make=lambda params: torch.optim.SGD(params, 0.01, momentum))
    with_buffers = classes(lambda: torch.nn.Sequential(torch.nn.BatchNorm1d(6), model()), n=400)
    _, _, ways = run(cluster(1e7, 15e-3), 8, made=training(with_buffers, 2), optimizer=sgd)
    assert {(each.period, each.overlap > 0) for each in ways} == {(4, not momentum)}


SLOW_LINK = cluster(3e5, 1e-3)  # on which a step of 16 ms carries 4 bits of half of the model


@pytest.mark.slow
def test_fragments_stream_if_the_link_carries_no_more_and_no_step_waits():
    seconds, _, ways = run(SLOW_LINK, 200)
    assert all(each.streams and not each.gain for each in ways)
    assert seconds == pytest.approx(200 * 16e-3, rel=0.15)  # with measurements and checks


@pytest.mark.slow
@pytest.mark.parametrize("step", [5, 32, 33])
def test_a_streaming_run_resumes_exactly(step):
    whole = Memory()
    _, end, ways = run(SLOW_LINK, 40, whole)
    assert ways[step].streams
    assert torch.equal(run(SLOW_LINK, 40, Memory(whole, step))[1], end)


@pytest.mark.integration
@pytest.mark.parametrize("as_loop", [False, True])
def test_an_optimizer_with_its_own_weights_exchanges_compressed_gradients(monkeypatch, as_loop):
    monkeypatch.setattr(Optimizer, "_tolerance", Tolerance(undoes_merges=True))
    ways = run(cluster(3e4, speeds=[0.02] * 2), 16, as_loop=as_loop)[2]
    assert all(each.is_synchronous and each.uses_all for each in ways)
    assert ways[0].codec == "int4"
    assert "keeps its own copy of the weights" in str(ways[4])
    fast = run(cluster(1.25e9, 1e-4), 5, as_loop=as_loop)[2][-1]
    assert fast.codec == "dense"
    assert fast.reason != OWN_WEIGHTS


@pytest.mark.integration
@pytest.mark.parametrize(("as_loop", "streams"), [(True, True), (False, True), (False, False)])
def test_an_optimizer_with_its_own_weights_leaves_the_local_steps_of_a_checkpoint(monkeypatch, as_loop, streams):
    monkeypatch.setattr("quorate.programs.auto_choice.timings.can_stream", lambda _: streams)
    whole = Memory()
    saved = run(cluster(2e4, speeds=[0.02] * 2), 8, whole, as_loop=as_loop)[2][5]
    assert (saved.is_synchronous, saved.streams) == (False, streams)
    monkeypatch.setattr(Optimizer, "_tolerance", Tolerance(undoes_merges=True))
    ways = run(cluster(4e4, speeds=[0.02] * 2), 12, Memory(whole, 6), as_loop=as_loop)[2]  # whose models must end equal
    assert all(each.is_synchronous and each.uses_all for each in ways)


def test_only_a_strategy_with_exact_steps_has_a_speed_up_and_none_prints_it():
    _, _, ways = run(cluster(1.25e9, 1e-4), 8)
    assert ways[-1].gain == pytest.approx(2, rel=0.05)
    assert "as fast" not in str(ways[-1])


@pytest.mark.parametrize(("rate", "trials"), [(1e4, 1), (1e5, 2)])
def test_a_long_exchange_is_timed_once(rate, trials):
    made, trace = training(classes(model, n=400), 2), Trace(2)

    async def measure(node):
        forecaster = Forecaster(made, Exchange(), Workers(2, 0.016), Timings((1e3, 1e3), 0.0, latency=1e-3, rate=rate))
        forecaster.options = replace(forecaster.options, streams=())
        await forecaster.time_exchanges(node, 4, 0, 0, 1000)
        return [each for each in forecaster.timings.timed if each >= 0]

    (seconds,), _ = Simulator(2, cluster(rate), trace=trace).run(measure)
    assert seconds == pytest.approx(made.layout.numel / rate, rel=0.1)  # int8
    assert trace.seconds == pytest.approx(trials * seconds, rel=0.1)


@pytest.mark.parametrize(("codec", "width"), [("dense", 4), ("int8", 2)])
def test_moments_are_averaged_in_half_the_bytes_after_local_steps_with_rounded_messages(codec, width):
    made, trace = training(classes(model, n=400), 2), Trace(2)
    moments = torch.rand(2, 2, made.layout.numel, generator=torch.Generator().manual_seed(0))

    async def change(node):
        state = {"exp_avg": moments[node.rank, 0], "exp_avg_sq": moments[node.rank, 1], "step": torch.tensor(1001.0)}
        handover = HandoverNode(node, made, ADAM, 32, 1001, {}, {"parameters": made.initial(), "optimizer": state})
        handover.begin(Way(period=4, codec=codec), {})
        await handover.change_to(Way(codec="power_sgd"))
        return handover.own["optimizer"]

    first, second = Simulator(2, cluster(1e4), trace=trace).run(change)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    found = torch.stack([first["exp_avg"], first["exp_avg_sq"]])
    torch.testing.assert_close(found, moments.mean(0), rtol=2**-7 if width == 2 else 1e-6, atol=0)
    assert first["step"] == 1001
    assert trace.seconds == pytest.approx(2 * width * made.layout.numel / 1e4, rel=0.1)


def test_default_strategy_description_gives_a_reason():
    assert str(Way(seconds=0.1)) == "synchronous_sgd: the fastest way on these machines, by forecast"


def on_digits(partition, size):
    return Training(digits(hidden=16), partition, size, Rand(0))


@pytest.mark.slow
def test_on_skewed_data_the_result_is_that_of_synchronous_sgd_and_the_reason_is_given():
    made, machines, sgd = on_digits(shards, 3), cluster(2e5, 20e-3, [6e-4] * 3), Optimizer("sgd", {"lr": 0.2})
    seconds, end, ways = run(machines, 64, made=made, optimizer=sgd)
    trace = Trace(3)
    program = partial(synchronous_sgd, training=made, exchange=Exchange(), optimizer=sgd, steps=64, batch=16)
    exact, *_ = Simulator(3, machines, trace=trace).run(program)
    assert made.evaluate(end)["test_loss"] == pytest.approx(made.evaluate(exact)["test_loss"], rel=0.03)
    assert seconds < 0.7 * trace.seconds
    assert {(each.period, each.uses_all) for each in ways} == {(1, True)}
    assert "data differ" in str(ways[-1])


@pytest.mark.integration
@pytest.mark.parametrize("period", [4, 1])
def test_local_steps_are_tried_on_similar_data_and_given_up_if_they_are_unstable(monkeypatch, period):
    if period == 1:  # a training that is really unstable would differ from machine to machine
        monkeypatch.setattr("quorate.programs.auto_choice.drift._MAX_GROWTH", 0.5)
    settings = {"made": on_digits(by_size, 3), "optimizer": Optimizer("sgd", {"lr": 0.05}), "batch": 8}
    _, _, ways = run(cluster(1e7, 20e-3, [1e-4] * 3), 40, **settings)
    assert ways[0].period == 1
    assert 4 in {each.period for each in ways}
    assert (ways[-1].period, "unstable" in str(ways[-1])) == (period, period == 1)


@pytest.mark.integration
def test_a_very_slow_machine_with_data_of_its_own_keeps_half_of_its_batch():
    seconds, _, ways = run(cluster(1e9, 1e-5, (1e-3, 1.0)), 12, made=on_digits(shards, 2))
    assert all(each.uses_all for each in ways)
    assert seconds == pytest.approx(12 * 8 + 2 * 16, rel=0.05)  # two whole batches are timed at first


def with_slow_link(rank):
    node = [{"ranks": [each], "seconds_per_sample": 1e-3} for each in range(3)]
    node[rank] |= {"uplink": 2e4, "downlink": 2e4, "latency": 0.1}
    return Cluster(uplink=1e8, downlink=1e8, latency=1e-4, node=node)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machines", "rank"),
    [(with_slow_link(0), 0), (with_slow_link(2), 2), (cluster(1e8, 1e-4, (1e-3, 0.2, 1e-3)), 1)],
)
def test_a_machine_that_slows_the_others_down_is_left_out_but_no_sample_is(machines, rank):
    _, end, ways = run(machines, 12, made=on_digits(iid, 3), optimizer=Optimizer("sgd", {"lr": 0.2}))
    assert {(each.alone, each.left_out, each.period) for each in ways} == {(-1, (rank,), 1)}
    _, of_all, _ = run(
        cluster(1e9, 1e-5, [1e-3] * 3), 12, made=on_digits(iid, 3), optimizer=Optimizer("sgd", {"lr": 0.2})
    )
    torch.testing.assert_close(end, of_all)


@pytest.mark.integration
def test_run_with_idle_machines_resumes_on_all_or_fewer():
    whole = Memory()
    _, end, _ = run(with_slow_link(0), 10, whole, on_digits(iid, 3))
    assert torch.equal(run(with_slow_link(0), 10, Memory(whole, 5), on_digits(iid, 3))[1], end)
    _, _, ways = run(cluster(1e9, 1e-5), 10, Memory(whole, 5), on_digits(iid, 2))
    assert ways[-1].uses_all


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 2])
def test_checkpoints_change_nothing_while_some_machines_take_local_steps(slow):
    machines, whole = cluster(1e6, 20e-3, [0.2 if rank == slow else 1e-3 for rank in range(3)]), Memory()
    _, end, ways = run(machines, 40, made=on_digits(iid, 3))
    assert (ways[5].left_out, ways[5].period) == ((slow,), 4)
    assert torch.equal(run(machines, 40, whole, on_digits(iid, 3))[1], end)
    for step in (6, 8, 17):
        assert torch.equal(run(machines, 40, Memory(whole, step), on_digits(iid, 3))[1], end)
    _, _, ways = run(cluster(1e9, 1e-5), 12, Memory(whole, 6), on_digits(iid, 2))  # whose models must end equal
    assert ways[-1].uses_all


@pytest.mark.integration
def test_a_checkpoint_without_drift_measurements_is_protected_from_the_next_synchronisation_on():
    made, old = on_digits(shards, 2), Memory()
    way = {"way": torch.tensor([-1, 8, 1, 1, 4000, 0]), "forecast": torch.tensor([0.01, 0.0], dtype=torch.float64)}
    own = {"parameters": made.initial(), CHOICE: {"timed": torch.tensor([3.0, 0.03], dtype=torch.float64)}}
    for rank in range(2):
        old.commit(rank, 3, 0.0, 0.0, {CHOICE: way}, own)
    _, _, ways = run(cluster(1e6, 20e-3), 12, Memory(old, 3), made)
    assert [each.period for each in ways] == [8] * 5 + [1] * 4


@pytest.mark.slow
@pytest.mark.parametrize("fastest", [0, 1])
def test_fastest_machine_trains_alone_if_communication_is_too_slow(fastest):
    speeds = (1e-3, 4e-3) if fastest == 0 else (4e-3, 1e-3)
    seconds, _, ways = run(cluster(1e4, 0.1, speeds), steps=600)
    assert {each.alone for each in ways} == {fastest}
    assert seconds < 600 * 32e-3 + 8


@pytest.mark.integration
def test_machines_with_non_movable_data_are_never_left_out():
    made = Training(classes(model, n=400), by_size, 2, training().rand)
    _, _, ways = run(cluster(1e4, 0.2), made=made)
    assert {each.alone for each in ways} == {-1}


@pytest.mark.slow
def test_strategy_changes_when_a_machine_slows_down():
    slow = {"at": 2.0, "kind": "slow", "ranks": [0], "lasts": 1e6, "factor": 1000.0}
    _, _, ways = run(cluster(1.25e6, 5e-3, event=[slow]), steps=700)
    assert (ways[0].alone, ways[-1].alone) == (-1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "step"), [(1e4, 20), (1.25e6, 7), (1.25e6, 32)])
def test_a_resumed_run_continues_as_if_nothing_had_happened(rate, step):
    whole = Memory()
    _, end, _ = run(cluster(rate), 40, whole)
    _, again, _ = run(cluster(rate), 40, Memory(whole, step))
    assert torch.equal(end, again)


@pytest.mark.integration
@pytest.mark.parametrize("rate", [1e4, 1.25e6])
def test_the_model_of_a_step_is_that_of_the_workers_who_train(rate):
    memory, made = Kept(), training(classes(model, n=400), 2)
    _, end, _ = run(cluster(rate, speeds=(2e-3, 1e-3)), 40, memory, made)
    program = partial(auto, training=made, exchange=Exchange(), optimizer=ADAM, steps=40, batch=16)
    found = model_at_step(program, made, Exchange())
    own = {rank: nest(memory.kept[rank, 40][1]) for rank in range(2)}
    torch.testing.assert_close(found(40, nest(memory.kept[0, 40][0]), own), end, rtol=1e-4, atol=1e-5)


@pytest.mark.integration
def test_any_worker_can_continue_from_a_checkpoint_of_one_that_trains_alone():
    memory, machines = Memory(), cluster(1e4, speeds=(4e-3, 1e-3))
    _, _, ways = run(machines, 20, memory)
    assert ways[-1].alone == 1
    (_, one), (_, other) = memory.kept[0, 20], memory.kept[1, 20]
    assert all(torch.equal(each, other[name]) for name, each in one.items() if not name.startswith("choice"))


@pytest.mark.integration
def test_robust_aggregation_disables_single_machine_training():
    _, _, ways = run(cluster(1e4, speeds=(1e-3, 1e-3, 1e-3)), 20, exchange=Exchange(aggregator=partial(median, f=1)))
    assert {each.alone for each in ways} == {-1}


@pytest.mark.parametrize(("adaptive_rate", "skew"), [(True, 0.4), (False, 0.0)])
def test_a_script_and_the_rounds_learn_what_has_been_chosen(monkeypatch, adaptive_rate, skew):
    settings = {}
    boosts = []

    async def stream(node, made, exchange, **given):
        settings.update(given)

    monkeypatch.setattr(auto_module, "streaming_sgd", stream)
    made = training(size=2)
    made.script = SimpleNamespace(set_factors=boosts.append, stream=SimpleNamespace(), data=Data())
    node = SimpleNamespace(shared={}, rank=0, size=2, worker=SimpleNamespace(rank=0, size=2))
    chooser = SimpleNamespace(node=node, training=made, exchange=Exchange(), steps=20, find_boost=lambda choice: 1.3)
    way = Way(period=3, codec="int4", overlap=2, adaptive_rate=adaptive_rate)
    choice = SimpleNamespace(way=way, timings=None, limits=SimpleNamespace(skew=0.4))
    simulate(lambda _: auto_module._train(chooser, choice, ADAM, 4, None, 12, False), 1)

    assert boosts == [1.3]
    assert made.script.stream.is_on
    assert node.skew == skew
    assert [settings[name] for name in ("fragments", "overlap", "adaptive_rate", "steps")] == [3, 2, adaptive_rate, 12]
