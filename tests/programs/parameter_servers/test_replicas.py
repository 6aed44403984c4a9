"""Simulated parameter servers with replicas, of which one dies at each of its messages."""

from __future__ import annotations

from functools import partial
from math import inf

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.exchange.aggregators.median import median
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.parameter_server import parameter_server
from quorate.programs.parameter_servers.replicas import ReplicatedShard
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from tests.programs.parameter_servers.dying import simulate_deaths
from tests.programs.recorders import Memory
from tests.tiny import mlp, randn, training

ADAM = Optimizer("adam", {"lr": 0.01})
MOMENTUM = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
WORKERS = 2
STEPS = 3
UNEVEN = Cluster(
    seconds_per_sample=1e-3,
    latency=1e-4,
    uplink=1e5,
    downlink=1e5,
    node=[{"ranks": (1,), "seconds_per_sample": 2.3e-3}],
)


class Kept(Memory):
    """Keeps a checkpoint of every second step."""

    def should_checkpoint(self, step):
        return step % 2 == 0

    def leave(self, rank, now):
        pass


def run(fatal, *, servers=2, made=None, recorder=None, exchange=None, detection=0.05, **settings):
    made = made or training(size=WORKERS)
    settings = {"optimizer": ADAM, "steps": STEPS, "batch": 4, "replicas": 1, "barrier": 2} | settings
    program = partial(
        parameter_server, training=made, exchange=exchange or Exchange(), servers=servers, colocated=False, **settings
    )
    size = made.size + servers
    return simulate_deaths(program, size, UNEVEN, fatal, detection=detection, recorder=recorder or Kept())


def list_deaths(**settings):
    """Return each server with each moment that it passes in an undisturbed run."""
    _, moments = run({}, **settings)
    first = len(moments) - settings.get("servers", 2)
    return [{rank: moment} for rank in range(first, len(moments)) for moment in range(1, moments[rank] + 1)]


def assert_survivors_return(ends, fatal, expected):
    for rank, end in enumerate(ends):
        if rank not in fatal:
            assert torch.equal(end, expected), (fatal, rank)


def train_in_plain_loop(made, make_optimizer):
    model = mlp()
    vector_to_parameters(made.initial().clone(), model.parameters())
    optimizer = make_optimizer(model.parameters())
    for step in range(STEPS):
        indices = torch.cat([made.batch(rank, step, 4).indices for rank in range(WORKERS)])
        inputs = randn(40, 6)[indices]
        targets = indices % 3
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(
    ("optimizer", "plain"),
    [(ADAM, partial(torch.optim.Adam, lr=0.01)), (MOMENTUM, partial(torch.optim.SGD, lr=0.1, momentum=0.9))],
)
def test_undisturbed_run_is_a_plain_loop_and_has_the_bits_of_a_run_without_replicas(optimizer, plain):
    ends, _ = run({}, optimizer=optimizer)
    torch.testing.assert_close(ends[0], train_in_plain_loop(training(size=WORKERS), plain))
    assert_survivors_return(ends, {}, run({}, optimizer=optimizer, replicas=0)[0][0])


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [
        {},
        pytest.param({"servers": 3, "optimizer": MOMENTUM}, marks=pytest.mark.slow),
        pytest.param({"servers": 4, "detection": 1e-3}, marks=pytest.mark.slow),
        pytest.param({"exchange": Exchange(codec=TopK(0.3))}, marks=pytest.mark.slow),
        pytest.param({"exchange": Exchange(aggregator=partial(median, f=0))}, marks=pytest.mark.slow),
    ],
    ids=["adam", "three servers", "four servers", "codec", "median"],
)
def test_death_of_any_server_at_any_message_gives_the_undisturbed_model(settings):
    settings = {"made": training(size=WORKERS), **settings}
    expected = run({}, **settings, replicas=0)[0][0]
    deaths = list_deaths(**settings)
    assert len(deaths) > 30 * STEPS
    for fatal in deaths:
        ends, moments = run(fatal, **settings)
        assert all(moments[rank] >= moment for rank, moment in fatal.items())
        assert_survivors_return(ends, fatal, expected)


def count_updates(workers):
    """Return a task whose gradient is -1 in each parameter, wherever it is taken."""

    class Sum(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(4))

        def forward(self, inputs):
            return self.weight.sum().expand(len(inputs))

    data = Data(torch.zeros(16, 1), torch.zeros(16))
    return training(Task(Sum, lambda outputs, targets: -outputs.mean(), data, data), workers)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"staleness": inf},
        pytest.param({"staleness": 1}, marks=pytest.mark.slow),
        pytest.param({"staleness": 2, "barrier": 4, "steps": 5}, marks=pytest.mark.slow),
        pytest.param({"backup": 1, "barrier": 3, "steps": 5}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_each_asynchronous_update_is_applied_exactly_once_after_any_death(settings):
    """With equal gradients, the order does not matter, and the momentum counts the optimizer's steps."""
    settings = {"made": count_updates(WORKERS), "optimizer": Optimizer("sgd", {"lr": 1.0, "momentum": 0.5})} | settings
    updates_per_step = 1 if "backup" in settings else WORKERS

    def expect(steps):
        weight = torch.zeros(4, requires_grad=True)
        optimizer = torch.optim.SGD([weight], lr=1.0, momentum=0.5)
        for _ in range(steps * updates_per_step):
            weight.grad = torch.full((4,), -1 / updates_per_step)
            optimizer.step()
        return weight.detach()

    barrier = settings.get("barrier", 2)
    for fatal in list_deaths(**settings):
        kept = Kept()
        ends, _ = run(fatal, recorder=kept, **settings)
        assert_survivors_return(ends, fatal, expect(settings.get("steps", STEPS)))
        for rank in range(WORKERS):
            assert torch.equal(kept.kept[rank, barrier][0]["parameters"], expect(barrier)), fatal


@pytest.mark.parametrize(
    "stride", [pytest.param(17, marks=pytest.mark.integration), pytest.param(1, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("optimizer", [ADAM, Optimizer("sgd", {"lr": 0.1})], ids=["adam", "sgd"])
def test_checkpoint_without_the_dead_server_resumes_and_restores_its_copies(optimizer, stride):
    settings = {"servers": 3, "optimizer": optimizer, "made": training(size=WORKERS)}
    expected = run({}, **settings)[0][0]
    for fatal in list_deaths(**settings)[::stride]:
        (dead,) = fatal
        before = Kept()
        run(fatal, recorder=before, **settings)
        for rank in range(WORKERS, WORKERS + 3):
            own = before.kept.get((rank, 2), ({}, {}))[1]
            before.kept[rank, 2] = before.kept[0, 2][0], own
        neighbour = {WORKERS + (dead - WORKERS + 1) % 3: 16}  # after the states are copied
        ends, _ = run(neighbour, recorder=Kept(before, 2), **settings)
        assert_survivors_return(ends, neighbour, expected)


@pytest.mark.slow
@pytest.mark.parametrize("staleness", [0, 1, inf])
def test_run_ends_after_the_deaths_of_a_worker_and_a_server(staleness):
    settings = {"made": training(size=3), "staleness": staleness}
    _, moments = run({}, **settings)
    for of_worker in range(1, moments[1] + 1, 3):
        for of_server in range(1, moments[3], 7):
            fatal = {1: of_worker, 3: of_server}
            ends, _ = run(fatal, **settings)
            assert_survivors_return(ends, fatal, ends[0])


def test_two_servers_without_a_common_range_may_both_die():
    fatal = {2: 10, 4: 40}
    assert_survivors_return(run(fatal, servers=4)[0], fatal, run({}, replicas=0)[0][0])


@pytest.mark.parametrize("fatal", [{2: 1, 3: 1}, {2: 5, 3: 25}, {2: 25, 3: 5}], ids=str)
def test_loss_of_both_copies_is_an_error_that_names_them(fatal):
    with pytest.raises(RunError, match="servers of ranks 2 and 3 are both lost, and with them all copies of a range"):
        run(fatal, servers=3)


def test_replica_that_was_wrongly_taken_for_lost_does_not_take_over(monkeypatch):
    replicate = ReplicatedShard._replicate

    async def replicate_once(shard, *arguments):
        await replicate(shard, *arguments)
        shard._has_replica = shard._node.rank != 2

    monkeypatch.setattr(ReplicatedShard, "_replicate", replicate_once)
    with pytest.raises(RunError, match="rank 3 can't take over from the lost server of rank 2"):
        run({2: 50}, steps=6, recorder=Kept())


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"colocated": True}, "hint: colocated = false, and workers = 8 to keep 6 workers that train"),
        ({"servers": 1}, "a replica needs another server"),
        ({"replicas": 2}, "0 or 1 replicas, got replicas = 2"),
        ({"replicas": -1}, "0 or 1 replicas, got replicas = -1"),
    ],
)
def test_settings_that_would_not_survive_a_server_are_refused(settings, says):
    valid = {"optimizer": ADAM, "servers": 2, "colocated": False, "staleness": 0, "backup": 0, "replicas": 1}
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(parameter_server, **valid | settings), 6)
