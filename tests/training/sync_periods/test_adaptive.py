from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.core.trees import leaf
from quorate.programs.local_sgd import local_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Statistics
from quorate.training.sync_periods.adaptive import Adaptive
from tests.programs.recorders import Memory
from tests.tiny import train, training


def slow_adpsgd(variances, rates, steps, *, initial=4, sampling=0.25, low=0.7, high=1.3):
    """The rule by definition: return the steps after which all synchronise, and the period after each
    synchronisation.
    """
    period, count, mean, seen, syncs = initial, 0, None, [], []
    for step in range(1, steps + 1):
        count += 1
        if count == period:
            count, variance, rate = 0, variances[step - 1], rates[step - 1]
            if step < sampling * steps or mean is None:
                seen.append(variance / rate)
                mean = sum(seen) / len(seen)
            elif variance < low * rate * mean:
                period += 1
            elif variance > high * rate * mean:
                period = max(1, period - 1)
            syncs.append((step, period))
    return syncs


@pytest.mark.integration
@given(seed=st.integers(0, 10**6), initial=st.integers(1, 6), sampling=st.sampled_from([0.0, 0.25, 1.0]))
@settings(deadline=None)
def test_agrees_with_the_definition(seed, initial, sampling):
    generator = torch.Generator().manual_seed(seed)
    variances = torch.rand(80, generator=generator, dtype=torch.float64).tolist()
    rates = [0.1] * 40 + [0.01] * 40
    when = Adaptive(initial=initial, sampling=sampling)
    state, syncs = when.init(), []
    for step in range(1, 81):
        if when.due(state, step):
            state = when.next(state, Statistics(step, 80, rates[step - 1], variances[step - 1]))
            syncs.append((step, when.metrics(state)["period"]))
            assert when.metrics(state)["variance"] == variances[step - 1]
    assert syncs == slow_adpsgd(variances, rates, 80, initial=initial, sampling=sampling)


def test_the_period_grows_when_the_learning_rate_falls():
    """With a variance proportional to the square of the learning rate, like that of gradient noise."""
    when = Adaptive()
    state = when.init()
    for step in range(1, 401):
        rate = 0.1 if step <= 200 else 0.01
        if when.due(state, step):
            state = when.next(state, Statistics(step, 400, rate, variance=3 * rate**2))
    assert when.metrics(state)["period"] > 10


def test_the_variance_is_that_of_the_parameters_before_averaging():
    """Weighted by the workers' weights; checked on the replicas of the step before, which are stepped by hand."""
    made, sgd, memory = training(size=3, unequal=True), Optimizer("sgd", {"lr": 0.2}), Memory()
    metrics = {}

    def commit(rank, step, now, loss, shared, own, told=None, plain=memory.commit):
        plain(rank, step, now, loss, shared, own)
        metrics[rank, step] = told

    memory.commit = commit
    settings = {"optimizer": sgd, "period": Adaptive(initial=3), "steps": 7, "batch": 4}
    train(local_sgd, made, simulator={"recorder": memory}, **settings)
    update, replicas = sgd.update(made.layout), []
    for rank in range(3):
        parameters = memory.kept[rank, 2][1]["parameters"].clone()
        _, gradient = made.gradient(parameters.clone(), made.batch(rank, 2, 4))
        replicas.append(update(parameters, gradient, {})[0])
    mean = sum(weight * replica for weight, replica in zip(made.weights, replicas, strict=True))
    variance = sum(w * float((r - mean).square().sum()) for w, r in zip(made.weights, replicas, strict=True))
    assert metrics[0, 3]["variance"] == pytest.approx(variance, rel=1e-4)
    assert metrics[0, 3] == metrics[1, 3] == metrics[2, 3]
    assert metrics[0, 2] == {"period": 3, "variance": 0}


def test_measuring_costs_one_number_per_synchronisation():
    made, sgd = training(size=2), Optimizer("sgd", {"lr": 0.1})
    _, trace = train(local_sgd, made, optimizer=sgd, period=Adaptive(initial=2, sampling=1.0), steps=8, batch=4)
    assert trace.ring == [4 * (4 * made.layout.numel + 8), 4 * 2 * 2]


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"initial": 0}, "`initial` is the first period in steps, at least 1; got 0"),
        ({"sampling": 1.5}, r"`sampling` is a fraction of the steps, in \[0, 1\]; got 1.5"),
        ({"low": 2.0}, "`low` and `high` bound the variance, 0 <= low <= high; got 2.0 and 1.3"),
        ({"low": -1.0}, "`low` and `high`"),
    ],
)
def test_refuses_values_out_of_range(wrong, says):
    with pytest.raises(RecipeError, match=says):
        Adaptive(**wrong)


def test_the_state_keeps_its_dtypes_in_a_checkpoint():
    state = Adaptive().init()
    assert leaf(state, "period").dtype == torch.int64
    assert leaf(state, "mean").dtype == torch.float64
