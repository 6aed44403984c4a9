from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.easgd import easgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.tiny import classes, simulate, train, training

SGD = Optimizer("sgd", {"lr": 0.1})
UNEVEN = Cluster(seconds_per_sample={"name": "exponential", "drawn": "step"}, latency=1e-4)


def linear():
    return classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double())


@pytest.mark.parametrize("tau", [1, 3])
def test_agrees_with_the_equations(tau):
    """Equations 3 and 4, where the elastic force acts in the last step of each period."""
    size, beta = 3, 0.6
    made = training(linear(), size)
    replicas, center = made.initial().repeat(size, 1), made.initial().clone()
    for step in range(6):
        gradients = [made.gradient(replicas[rank].clone(), made.batch(rank, step, 4))[1] for rank in range(size)]
        pull = (replicas - center) * ((step + 1) % tau == 0)
        replicas = replicas - 0.1 * torch.stack(gradients) - beta / size * pull
        center = center + beta / size * pull.sum(dim=0)
    ends, _ = train(easgd, made, optimizer=SGD, period=partial(every, tau=tau), steps=6, batch=4, beta=beta)
    torch.testing.assert_close(ends[0], center, rtol=1e-12, atol=1e-13)


def test_one_worker_at_a_time_agrees_with_algorithm_1():
    """With one worker, whose order is known."""
    made, beta = training(linear(), 1), 0.5
    mine, center = made.initial().clone(), made.initial().clone()
    for step in range(6):
        pull = beta * (mine - center) * ((step + 1) % 2 == 0)
        mine = mine - 0.1 * made.gradient(mine.clone(), made.batch(0, step, 4))[1] - pull
        center = center + pull
    settings = {"period": partial(every, tau=2), "steps": 6, "batch": 4, "beta": beta, "asynchronous": True}
    ends, _ = train(easgd, made, optimizer=SGD, **settings)
    torch.testing.assert_close(ends[0], center, rtol=1e-12, atol=1e-13)


def asynchronous(made, memory=None, cluster=UNEVEN, **more):
    settings = {"period": partial(every, tau=2), "steps": 8, "batch": 4, "asynchronous": True, "barrier": 3} | more
    program = partial(easgd, training=made, exchange=Exchange(), optimizer=SGD, **settings)
    return simulate(program, made.size, cluster, **({"recorder": memory} if memory else {}))


class Seldom(Memory):
    """Keep every third step."""

    def should_checkpoint(self, step):
        return step % 3 == 0


def test_asynchronous_workers_end_with_one_center():
    ends = asynchronous(training(size=4))
    assert_same(ends, [ends[0]] * 4)
    assert not torch.equal(ends[0], asynchronous(training(size=4), cluster=Cluster())[0])


@pytest.mark.integration
@pytest.mark.parametrize("step", [3, 6])
def test_an_asynchronous_run_is_resumed_from_a_checkpoint(step):
    """Clocks differ after a resumption, so speeds do not vary here."""
    whole, steady = Seldom(), Cluster(seconds_per_sample=1e-3)
    ends = asynchronous(training(size=3), whole, steady)
    rest = Seldom(whole, step)
    assert_same(asynchronous(training(size=3), rest, steady), ends)


def test_the_plan_warns_of_a_beta_above_one():
    says = dict(make_plan(partial(easgd, period=every, beta=1.2, asynchronous=False), 4).summary)
    assert "diverges" in says["center"]
    assert (
        "diverges"
        not in dict(make_plan(partial(easgd, period=every, beta=0.9, asynchronous=True), 4).summary)["center"]
    )


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"beta": 0.0}, "above 0; got 0.0\nhint: beta = 0.9"),
        ({"period": Adaptive()}, "`easgd` can't use an adaptive period"),
        ({"asynchronous": True, "exchange": Exchange(Chain(()))}, "sends uncompressed parameters"),
    ],
)
def test_invalid_settings_are_refused(settings, says):
    given = {"period": every, "beta": 0.9, "asynchronous": False} | settings
    exchange = given.pop("exchange", None)
    with pytest.raises(RecipeError) as error:
        make_plan(partial(easgd, **given), 4, exchange=exchange)
    assert says in str(error.value)
