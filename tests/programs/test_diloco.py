from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.diloco import diloco
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.outer_optimizers.yogi import Yogi
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from tests.programs.catalog import ADAM, assert_same, bound
from tests.programs.recorders import Memory
from tests.tiny import classes, mlp, simulate, train, training

SGD = Optimizer("sgd", {"lr": 0.1})
SIZE = 3
SETTINGS = [
    {},
    {"overlap": 1},
    {"overlap": 2, "keep": 0.0},
    {"fragments": 3},
    {"overlap": 2, "fragments": 2},
    {"overlap": 9, "fragments": 2, "keep": 1.0},
    {"overlap": 4, "outer_optimizer": Yogi()},
]


def exact(unequal=False, size=SIZE):
    """A training in double precision."""
    return training(classes(lambda: nn.Linear(6, 3).double(), dtype=torch.float64), size, unequal=unequal)


def slow_diloco(made, optimizer, outer, tau, steps, *, overlap=0, keep=0.5, fragments=1, batch=4):
    """By the book, one loop per worker: return the outer parameters at the end."""
    size, d, update = made.size, made.layout.numel, optimizer.update(made.layout)
    weights = made.weights or [1 / size] * size
    theta, replicas, states = made.initial().clone(), [made.initial().clone() for _ in range(size)], [{}] * size
    cuts = [d * k // fragments for k in range(fragments + 1)]
    places = [slice(*cuts[k : k + 2]) for k in range(fragments)]
    outer_states, waiting, synchronisations = [outer.init(theta[place]) for place in places], {}, 0

    def difference(k):
        return sum(w * (theta[places[k]] - r[places[k]]) for w, r in zip(weights, replicas, strict=True))

    def apply(k, done):
        met, mean = waiting.pop(k)
        alpha = keep if done > met else 0.0
        stepped, outer_states[k] = outer.step(theta[places[k]].clone(), mean, outer_states[k])
        theta[places[k]] = stepped
        for replica in replicas:
            replica[places[k]] = alpha * replica[places[k]] + (1 - alpha) * stepped

    for done in range(1, steps + 1):
        for rank in range(size):
            _, gradient = made.gradient(replicas[rank].clone(), made.batch(rank, done - 1, batch))
            replicas[rank], states[rank] = update(replicas[rank], gradient, states[rank])
        met = None
        if done % tau == 0:
            met = synchronisations % fragments
            synchronisations += 1
            if met in waiting:
                apply(met, done)
            waiting[met] = done, difference(met)
        for k in list(waiting):
            if done == steps or done >= waiting[k][0] + overlap:
                apply(k, done)
        if done == steps:
            for k in range(fragments):
                if k != met:
                    theta[places[k]] -= difference(k)
    return theta


@pytest.mark.slow
@pytest.mark.parametrize("tau", [1, 2, 3])
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("unequal", [False, True])
def test_agrees_with_the_definition(tau, settings, unequal):
    more = {key: value for key, value in settings.items() if key != "outer_optimizer"}
    outer = settings.get("outer_optimizer", Momentum())
    slow = slow_diloco(exact(unequal), SGD, outer, tau, 11, **more)
    period = partial(every, tau=tau)
    ends, _ = train(diloco, exact(unequal), optimizer=SGD, period=period, steps=11, batch=4, **settings)
    torch.testing.assert_close(ends[0], slow, rtol=1e-10, atol=1e-12)


@pytest.mark.integration
@pytest.mark.parametrize("unequal", [False, True])
def test_with_a_plain_outer_step_it_is_local_sgd_and_with_period_one_synchronous_sgd(unequal):
    plain = {"optimizer": SGD, "steps": 8, "batch": 4}
    for tau in (1, 3):
        timed = plain | {"period": partial(every, tau=tau)}
        ours, _ = train(diloco, exact(unequal), outer_optimizer=Sgd(), **timed)
        theirs, _ = train(local_sgd, exact(unequal), **timed)
        torch.testing.assert_close(ours[0], theirs[0], rtol=1e-10, atol=1e-12)
    ours, _ = train(diloco, exact(unequal), outer_optimizer=Sgd(), period=every, **plain)
    theirs, _ = train(synchronous_sgd, exact(unequal), **plain)
    torch.testing.assert_close(ours[0], theirs[0], rtol=1e-10, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("step", range(1, 8))
def test_is_resumed_from_any_step_with_the_same_bits_whatever_is_in_transit(settings, step):
    more = {"optimizer": ADAM, "period": partial(every, tau=2), **settings}
    whole = Memory()
    ends = simulate(bound("diloco", training(size=SIZE), **more), SIZE, recorder=whole)
    assert_same(simulate(bound("diloco", training(size=SIZE), **more), SIZE, recorder=Memory(whole, step)), ends)
    assert_same(simulate(bound("diloco", training(size=SIZE), **more), SIZE), ends)  # nothing is saved


@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks(settings):
    more = {"optimizer": ADAM, "period": partial(every, tau=2), **settings}
    ends = simulate(bound("diloco", training(size=SIZE), **more), SIZE)
    assert_same(simulate(bound("diloco", training(size=SIZE), **more), SIZE, check_aliasing=True), ends)


@pytest.mark.parametrize("fragments", [1, 2, 5])
def test_fragments_are_synchronised_in_turn_and_send_as_much_as_the_whole(fragments):
    made = training(size=2)
    steps = 2 * fragments
    settings = {"optimizer": SGD, "period": partial(every, tau=2), "fragments": fragments}
    _, trace = train(diloco, made, steps=steps, batch=4, **settings)
    rounds = 1 if fragments == 1 else 2  # each fragment in its turn, and all but the last one at the end
    last = -(-made.layout.numel // fragments) if fragments > 1 else 0
    assert trace.ring[0] == 4 * (rounds * made.layout.numel - last)


def clock(recorder=None, **settings):
    """Return how long 12 steps of a second take, with a synchronisation of 3 seconds after every fourth."""
    made = training(size=2)
    rate = made.layout.numel * 4 / 3
    cluster = Cluster(seconds_per_sample=0.25, uplink=rate, downlink=rate, latency=0.0)
    program = partial(
        diloco, training=made, exchange=Exchange(), optimizer=SGD, period=partial(every, tau=4), steps=12, batch=4
    )
    simulator = Simulator(2, cluster, recorder=recorder)
    simulator.run(partial(program, **settings))
    return simulator.clock


@pytest.mark.integration
def test_the_clock_shows_what_overlaps():
    """All wait for the last synchronisation; of the 3 seconds of the others, `overlap` steps of a second are hidden."""
    assert [clock(overlap=overlap) for overlap in range(5)] == pytest.approx([21, 19, 17, 15, 15])
    assert clock(recorder=Memory(), overlap=3) == pytest.approx(21)  # every step is saved


@pytest.mark.usefixtures("shared_tensors")
def test_equal_outer_steps_are_taken_once_for_all_workers():
    """The simulated workers share the outer parameters."""
    seen = {}

    class Watching(Memory):
        def commit(self, rank, step, now, loss, shared, own, metrics=None):
            seen[rank, step] = id(shared["parameters"])

    simulate(bound("diloco", training(size=4), optimizer=SGD), 4, recorder=Watching())
    assert len({seen[rank, 7] for rank in range(4)}) == 1


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"period": Adaptive()}, "`diloco` needs a fixed period, not an adaptive one"),
        ({"overlap": -1}, "`overlap` is a number of steps, at least 0; got -1"),
        ({"keep": 1.5}, r"`keep` is a fraction in \[0, 1\]; got 1.5"),
        ({"fragments": 0}, "`fragments` is a number of parts, at least 1; got 0"),
    ],
)
def test_invalid_settings_are_refused_before_the_run(wrong, says):
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(diloco, **({"period": every, "optimizer": SGD, "steps": 5} | wrong)), 4)
    assert make_plan(partial(diloco, period=every, optimizer=SGD, steps=5), 4).trainers == 4


def test_a_16_bit_outer_state_of_version_0_6_continues_in_float32():
    made = training(classes(partial(mlp, torch.bfloat16), dtype=torch.bfloat16), 2)
    run = partial(train, diloco, made, optimizer=Optimizer("sgd", {"lr": 0.1}), batch=4, period=partial(every, tau=1))
    old = Memory()
    run(steps=1, simulator={"recorder": old})
    for shared, _ in old.kept.values():
        narrowed = {name: each.bfloat16() for name, each in shared.items() if each.is_floating_point()}
        shared.update(narrowed)

    resumed = Memory(old, 1)
    ends, _ = run(steps=2, simulator={"recorder": resumed})
    assert {resumed.kept[0, 2][0][name].dtype for name in narrowed} == {torch.float32}
    assert ends[0].dtype == torch.bfloat16


@pytest.mark.parametrize(("finish_rounds", "overlap", "count"), [(True, 1, 2), (False, 1, 0), (True, 0, 0)])
def test_a_script_may_finish_overlapping_rounds_before_each_step(finish_rounds, overlap, count):
    offers = []
    made = training(size=1)
    made.script = SimpleNamespace(offer_average=offers.append)
    settings = {"optimizer": Optimizer("sgd", {"lr": 0.1}), "steps": 2, "batch": 4, "period": partial(every, tau=2)}
    train(diloco, made, overlap=overlap, finish_rounds=finish_rounds, **settings)
    assert len(offers) == count
