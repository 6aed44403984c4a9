from __future__ import annotations

import math
from functools import partial
from itertools import pairwise

import pytest
import torch
from torch import nn

from quorate.attacks import Adversary
from quorate.attacks.fewer_steps import FewerSteps
from quorate.attacks.sign_flip import SignFlip
from quorate.core import checkpoint
from quorate.core.cluster import Cluster, Distribution, Event, Exceptional
from quorate.core.errors import RecipeError
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.trace import Trace
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.federated import NoClientsLeft
from quorate.federated.client import make_client
from quorate.federated.participants import PARTICIPANT
from quorate.federated.round_log import RoundLog, excluded_clients, read_rounds
from quorate.federated.sample_gradient import shuffled_range
from quorate.programs import make_plan
from quorate.programs.volunteers import volunteers
from quorate.runs.recipe.recipe import load
from quorate.training.gradient import Batch
from quorate.training.optimizer import Optimizer
from tests.commands import RECIPES
from tests.engines.federated_simulator.simulations import ON_AND_OFF, Checkpoints
from tests.tiny import FREE, classes, randn, training

SIZE = 6
MADE = training(classes(n=120), SIZE)
LAMB = Optimizer("lamb", {"lr": 0.05})
HOMES = Cluster(seconds_per_sample=0.01, uplink=1e6, downlink=1e6, latency=0.001)
UNEQUAL = HOMES.model_copy(update={"seconds_per_sample": Distribution(name="lognormal", median=0.01, sigma=1.0)})
SETTINGS = {"optimizer": LAMB, "steps": 12, "batch": 48, "micro_batch": 4}


def simulate(folder=None, made=MADE, exchange=None, cluster=HOMES, recorder=None, trace=None, after=0, **changes):
    """Return the parameters, and the commits: (step, clock, loss, metrics)."""
    exchange, program = exchange or Exchange(), partial(volunteers, **{**SETTINGS, **changes})
    availability = program.keywords.pop("availability", None)
    trace = trace or Trace(made.size + 1)
    recorder = recorder or Checkpoints(folder, trace)
    simulator = FederationSimulator(
        make_client(program, made, exchange, made.size),
        made.shards,
        cluster,
        rand=made.rand,
        recorder=recorder,
        trace=trace,
        availability=availability,
        rounds=RoundLog(folder, after),
        check_aliasing=True,
    )
    return simulator.run(lambda server: program(server, made, exchange)), recorder.commits


def test_a_step_is_the_optimizers_with_the_mean_gradient_over_the_next_samples_of_the_data(tmp_path):
    made, sgd = training(classes(n=120), 1), Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
    parameters, ((_, _, loss, metrics),) = simulate(tmp_path, made, steps=1, batch=16, optimizer=sgd)
    indices = shuffled_range(torch.arange(120), 0, 16, MADE.rand)
    expected, gradient = MADE.gradient(MADE.initial(), Batch(indices, 16, ("any",), MADE.rand))
    stepped, _ = sgd.update(MADE.layout)(MADE.initial().clone(), gradient, {})
    torch.testing.assert_close(parameters, stepped)
    assert loss == pytest.approx(expected)
    assert (metrics["samples"], metrics["clients"], metrics["staleness"]) == (16, 1, 0)


@pytest.mark.integration
def test_it_learns_from_clients_that_come_and_go(tmp_path):
    made = training(classes(n=120), SIZE)
    made.train.y.copy_((made.train.x[:, 0] + 0.1 * randn(120) > 0).long())
    _, commits = simulate(tmp_path, made, cluster=UNEQUAL, availability=ON_AND_OFF, steps=40)
    assert commits[-1][2] < commits[0][2] / 2


@pytest.mark.integration
def test_each_step_has_its_batch_and_few_gradients_are_late(tmp_path):
    _, commits = simulate(tmp_path, cluster=UNEQUAL, steps=20)
    assert all(48 <= metrics["samples"] < 70 for *_, metrics in commits)
    assert sum(metrics["staleness"] for *_, metrics in commits) / 20 < 0.5
    assert sum(metrics["waiting"] for *_, metrics in commits) / 20 < 0.15


@pytest.mark.integration
def test_no_step_waits_for_a_client_that_is_lost(tmp_path):
    lost = HOMES.model_copy(update={"event": (Event(at=0.5, kind="crash", ranks=(1, 2)),), "detection": 1e3})
    _, commits = simulate(tmp_path, cluster=lost, steps=20)
    steps = [after[1] - before[1] for before, after in pairwise(commits[5:])]
    assert max(steps) < 0.5  # four clients need 0.12 s for a batch
    assert commits[-1][3]["samples"] >= 48


@pytest.mark.integration
def test_a_slow_client_contributes_and_holds_nobody_up(tmp_path):
    slow = HOMES.model_copy(update={"node": (Exceptional(ranks=(0,), seconds_per_sample=0.05),)})
    _, commits = simulate(tmp_path, cluster=slow, steps=25)
    assert commits[-1][1] < 25 * 1.5 * 48 * 0.01 / 5.2
    assert all(0 in line["accepted"] for line in read_rounds(tmp_path)[5:])


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [Exchange(), Exchange(Qsgd())])
def test_a_resumed_run_equals_the_undisturbed_one_bitwise(exchange, tmp_path):
    settings = {"steps": 7, "cluster": UNEQUAL, "exchange": exchange, "availability": ON_AND_OFF, "downlink": Qsgd()}
    expected, commits = simulate(tmp_path, **settings)
    folder, trace = tmp_path / "again", Trace(SIZE + 1)
    folder.mkdir()
    with pytest.raises(KeyboardInterrupt):
        simulate(folder, recorder=Checkpoints(folder, trace, stop=3), trace=trace, **settings)
    trace = Trace(SIZE + 1)
    recorder = Checkpoints(folder, trace, checkpoint.latest(folder, 1))
    found, again = simulate(folder, recorder=recorder, trace=trace, after=3, **settings)
    assert torch.equal(found, expected)
    assert again == commits[3:]


def test_a_client_that_forges_its_first_reply_has_no_effect(tmp_path):
    exchange = Exchange(adversary=Adversary(SignFlip(), MADE.rand, ranks=(2,), knowledge="own", trainers=SIZE))
    simulate(tmp_path, exchange=exchange, audits=0, steps=3)
    assert [each["client"] for each in excluded_clients(tmp_path)] == [2]
    assert not any(2 in line["accepted"] for line in read_rounds(tmp_path))


@pytest.mark.integration
@pytest.mark.parametrize("attack", [SignFlip(), FewerSteps(0.5)])
def test_a_client_that_forges_later_replies_is_found_by_audits(attack, tmp_path):
    adversary = Adversary(attack, MADE.rand, ranks=(2,), knowledge="own", trainers=SIZE, start=5)
    simulate(tmp_path, exchange=Exchange(adversary=adversary), audits=3)
    (found,) = excluded_clients(tmp_path)
    assert (found["client"], found["round"] > 1) == (2, True)
    assert not any(2 in line["accepted"] for line in read_rounds(tmp_path)[found["round"] :])


@pytest.mark.integration
def test_both_connections_of_a_volunteer_are_excluded_at_once(tmp_path, monkeypatch):
    reported = FederationSimulator.facts
    monkeypatch.setattr(FederationSimulator, "facts", lambda self, i: {**reported(self, i), PARTICIPANT: float(i // 2)})
    adversary = Adversary(SignFlip(), MADE.rand, ranks=(2,), knowledge="own", trainers=SIZE, start=5)
    _, commits = simulate(tmp_path, exchange=Exchange(adversary=adversary), audits=3)
    (found,) = excluded_clients(tmp_path)
    rounds = read_rounds(tmp_path)
    assert any(3 in line["accepted"] for line in rounds[: found["round"] - 1])
    assert not any({2, 3} & set(line["accepted"]) for line in rounds[found["round"] :])
    assert all(metrics["samples"] >= 48 for *_, metrics in commits)


@pytest.mark.integration
def test_the_first_reply_of_a_newcomer_is_audited_though_its_predecessor_was_known(tmp_path, monkeypatch):
    reported = FederationSimulator.facts

    def facts(self, client):
        newcomer = client == 2 and self.now() > 0.8
        return {**reported(self, client), PARTICIPANT: float(client + 10 * newcomer)}

    monkeypatch.setattr(FederationSimulator, "facts", facts)
    _, commits = simulate(tmp_path, audits=0, steps=20)
    assert sum(metrics["audited"] for *_, metrics in commits) == SIZE + 1
    adversary = Adversary(SignFlip(), MADE.rand, ranks=(2,), knowledge="own", trainers=SIZE, start=5)
    simulate(tmp_path, exchange=Exchange(adversary=adversary), audits=0, steps=20)
    assert [each["client"] for each in excluded_clients(tmp_path)] == [2]


@pytest.mark.integration
def test_a_gradient_that_is_too_old_is_rejected(tmp_path):
    slow = HOMES.model_copy(update={"node": (Exceptional(ranks=(0,), seconds_per_sample=0.3),)})
    simulate(tmp_path, cluster=slow, steps=15, max_staleness=2)
    refused = [each for line in read_rounds(tmp_path) for each in line["refused"]]
    assert {each["client"] for each in refused} == {0}
    assert refused[0]["why"].startswith("it is based on the model of step 0, but the model is now at step ")
    assert not refused[0]["hostile"]


def test_without_clients_it_ends(tmp_path):
    gone = HOMES.model_copy(update={"event": (Event(at=0.3, kind="crash", ranks=tuple(range(SIZE))),)})
    with pytest.raises(
        NoClientsLeft, match=r"for 60 seconds, no client was present, or all failed; the last failures: client"
    ):
        simulate(tmp_path, cluster=gone, patience=60.0)


@pytest.mark.integration
@pytest.mark.parametrize("cluster", [HOMES, Cluster(), FREE], ids=["homes", "default", "free"])
def test_it_ends_when_all_clients_fail(tmp_path, cluster):
    with pytest.raises(NoClientsLeft, match=r"^step 2, client .*it failed: the loss is not finite"):
        simulate(tmp_path, cluster=cluster, optimizer=Optimizer("lamb", {"lr": 1e39}))


def normalised():
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))


@pytest.mark.integration
@pytest.mark.parametrize("cluster", [HOMES, FREE], ids=["homes", "free"])
def test_no_request_is_too_small_for_batch_normalisation(tmp_path, cluster):
    made = training(classes(normalised, n=121), SIZE)
    _, commits = simulate(tmp_path, made, cluster=cluster, batch=13)
    assert len(commits) == SETTINGS["steps"]
    assert not any(line["gone"] for line in read_rounds(tmp_path))


def test_the_ready_recipe_and_its_benchmark_differ_in_the_workers_only():
    ours, steady = (
        load(RECIPES / "volunteers.toml"),
        load(RECIPES.parent / "benchmarks" / "federations" / "steady.toml"),
    )
    for table in ("task", "optimizer", "learning_rate"):
        assert ours.tables[table] == steady.tables[table]
    assert (ours.seed, ours.steps) == (steady.seed, steady.steps)
    assert ours.tables["program"]["batch"] == steady.workers * steady.tables["program"]["batch"]


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"batch": 0}, "`batch`"),
        ({"micro_batch": 49}, r"from 1 to `batch` \(48\)"),
        ({"max_staleness": 0}, "`max_staleness`"),
        ({"audits": -1.0}, "`audits`"),
        ({"tolerance": math.inf}, "`tolerance`"),
        ({"exchange": Exchange(ErrorFeedback(TopK(0.1)))}, "audits = 0"),
        ({"exchange": Exchange(adversary=Adversary(SignFlip(), MADE.rand))}, 'knowledge = "own"'),
    ],
)
def test_impossible_settings_are_refused(changes, says):
    more = {"exchange": changes.pop("exchange")} if "exchange" in changes else {}
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(volunteers, **{**SETTINGS, **changes}), SIZE, **more)
