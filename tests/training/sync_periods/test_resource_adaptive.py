from __future__ import annotations

from math import inf, sqrt

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.programs.local_sgd import local_sgd
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Statistics
from quorate.training.sync_periods.resource_adaptive import ResourceAdaptive, control_objective
from tests.programs.catalog import bound
from tests.programs.recorders import Memory
from tests.tiny import simulate, train, training

SGD = Optimizer("sgd", {"lr": 0.1})


def slow_objective(tau, costs, eta, phi, rho, beta, delta):
    """The bound by definition, for one period."""
    h = delta / beta * ((eta * beta + 1) ** tau - 1) - eta * delta * tau
    x = max((step * tau + sync) / (budget * tau) for step, sync, budget in costs)
    return (
        x / (2 * eta * phi) + sqrt(x**2 / (4 * eta**2 * phi**2) + max(0, rho * h / (eta * phi * tau))) + rho * max(0, h)
    )


positive = st.floats(0.01, 10)
cost = st.tuples(st.floats(0, 2), st.floats(0, 50), st.floats(1, 1e4))


@pytest.mark.integration
@given(
    costs=st.lists(cost, min_size=1, max_size=2),
    eta=st.floats(1e-3, 0.5),
    phi=positive,
    rho=positive,
    beta=positive,
    delta=positive,
)
def test_agrees_with_the_definition(costs, eta, phi, rho, beta, delta):
    periods = torch.arange(1, 21, dtype=torch.float64)
    bound = control_objective(
        periods, costs, learning_rate=eta, phi=phi, lipschitz=rho, smoothness=beta, divergence=delta
    )
    slow = [slow_objective(tau, costs, eta, phi, rho, beta, delta) for tau in range(1, 21)]
    assert bound.tolist() == pytest.approx(slow, rel=1e-5, abs=1e-6)


def statistics(step, *, sync=1.0, divergence=1.0, seconds=0.01, size=1e3):
    return Statistics(step, 10**6, 0.01, 0.0, 1.0, 1.0, divergence, seconds, sync, size)


def periods(when, syncs=30, **more):
    """Return the periods that follow one another."""
    state, step, found = when.init(), 0, []
    for _ in range(syncs):
        step = next(later for later in range(step + 1, step + 1000) if when.due(state, later))
        state = when.next(state, statistics(step, **more))
        if when.over(state):
            break
        found.append(int(when.metrics(state)["period"]))
    return found, state


def test_expensive_synchronisations_lengthen_periods_and_non_iid_data_shortens_them():
    chosen = ResourceAdaptive(seconds=1e4)
    assert periods(chosen, sync=0.0)[0][-1] == 1
    cheap, dear = (periods(chosen, sync=sync)[0][-1] for sync in (0.1, 10.0))
    alike, unlike = (periods(chosen, divergence=divergence)[0][-1] for divergence in (0.01, 100.0))
    assert cheap < dear
    assert unlike < alike
    assert periods(chosen, divergence=0.0)[0][-1] == chosen.longest


def test_period_grows_at_most_tenfold():
    assert periods(ResourceAdaptive(seconds=1e4, longest=70), divergence=0.0)[0][:3] == [10, 70, 70]


@pytest.mark.integration
@given(seconds=st.floats(0.5, 100), size=st.floats(1e3, 1e5), sync=st.floats(0, 3))
@settings(deadline=None)
def test_stays_within_the_budget_if_costs_are_constant(seconds, size, sync):
    when = ResourceAdaptive(seconds=seconds, bytes=size)
    found, state = periods(when, 10**4, sync=sync)
    spent = when.metrics(state)
    if found:  # else the first round, which teaches the costs, was too much
        assert spent["seconds_spent"] <= seconds * (1 + 1e-9)
        assert spent["bytes_spent"] <= size
        assert when.over(state)


def test_estimates_are_averaged_over_synchronisations():
    when = ResourceAdaptive(seconds=1e4, smoothing=0.75)
    state = when.next(when.init(), statistics(1, divergence=4.0))
    assert when.metrics(state)["divergence"] == 4
    assert when.metrics(when.next(state, statistics(2, divergence=8.0)))["divergence"] == 5


@pytest.mark.integration
def test_the_program_ends_when_the_budget_is_spent():
    """With steps of 1 second and synchronisations of 0.4 seconds: the last round fits into the budget."""
    cluster = Cluster(seconds_per_sample=0.25, uplink=inf, downlink=inf, latency=0.1)
    memory, made = Memory(), training(size=3)
    program = bound("local_sgd", made, optimizer=SGD, period=ResourceAdaptive(seconds=60), steps=500, batch=4)
    ends = simulate(program, 3, cluster, recorder=memory)
    last = max(step for _, step in memory.kept)
    assert 10 < last < 60
    assert torch.equal(ends[0], memory.kept[1, last][1]["parameters"])
    spent = memory.kept[0, last][0]["period.seconds_spent"]
    assert 50 < spent <= 60


def test_measures_agree_with_the_definitions():
    """Two workers, one step, a loss of one's own: the estimates are those of the two replicas and their mean."""
    made, memory = training(size=2), Memory()
    train(local_sgd, made, simulator={"recorder": memory}, optimizer=SGD, period=ResourceAdaptive(seconds=9), steps=1)
    update, replicas = SGD.update(made.layout), []
    for rank in range(2):
        _, gradient = made.gradient(made.initial().clone(), made.batch(rank, 0, 32))
        replicas.append(update(made.initial().clone(), gradient, {})[0])
    mean = (replicas[0] + replicas[1]) / 2
    there = [made.gradient(replicas[rank], made.batch(rank, 1, 32)) for rank in range(2)]
    here = [made.gradient(mean, made.batch(rank, 1, 32)) for rank in range(2)]
    far = [float((replica - mean).norm()) for replica in replicas]
    whole = (here[0][1] + here[1][1]) / 2
    state = memory.kept[0, 1][0]
    lipschitz = sum(abs(there[k][0] - here[k][0]) / far[k] for k in range(2)) / 2
    smoothness = sum(float((there[k][1] - here[k][1]).norm()) / far[k] for k in range(2)) / 2
    divergence = sum(float((here[k][1] - whole).norm()) for k in range(2)) / 2
    assert float(state["period.lipschitz"]) == pytest.approx(lipschitz, rel=1e-3)
    assert float(state["period.smoothness"]) == pytest.approx(smoothness, rel=1e-3)
    assert float(state["period.divergence"]) == pytest.approx(divergence, rel=1e-4)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({}, "resource_adaptive needs a budget\nhint: seconds = 60"),
        ({"seconds": 0.0}, "a budget must be positive; got 0.0 seconds"),
        ({"bytes": -1.0}, "a budget must be positive"),
        ({"seconds": 1.0, "phi": 0.0}, "`phi` must be positive; got 0.0"),
        ({"seconds": 1.0, "longest": 0}, "`longest` is a number of steps, at least 1; got 0"),
        ({"seconds": 1.0, "smoothing": 1.0}, "`smoothing` is a weight in"),
    ],
)
def test_refuses_values_out_of_range(wrong, says):
    with pytest.raises(RecipeError, match=says):
        ResourceAdaptive(**wrong)
