"""A run whose clients all fail names their error first, and records no honest client as hostile."""

from dataclasses import dataclass

import pytest
import torch

from quorate.core.errors import Diverged, RecipeError, RunError
from quorate.federated import ClientFailure, NoClientsLeft
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.failures import FailureLog
from quorate.federated.round_log import read_rounds
from tests.conformance.federated.models import build_tables, simulate

pytestmark = pytest.mark.usefixtures("without_reports")


@dataclass(frozen=True)
class Failing(FedAvg):
    def client(self, memory, given, local):
        outcome = yield from super().client(memory, given, local)
        if local.round > 0:
            raise RunError("the disk is full")
        return outcome


@dataclass(frozen=True)
class Overflowing(FedAvg):
    clients: int = 1

    def client(self, memory, given, local):
        outcome = yield from super().client(memory, given, local)
        if local.client < self.clients:
            return outcome._replace(updates={"update": outcome.updates["update"] * torch.nan})
        return outcome


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"program": {"name": "fed_buff", "rounds": 3, "concurrency": 4, "buffer": 4}},
        *({"privacy": {"secure_aggregation": name}} for name in ("key_holders", "pairwise", "homomorphic")),
    ],
    ids=str,
)
def test_error_begins_with_the_error_of_the_clients(tmp_path, changes):
    tables = build_tables(algorithm={"name": f"{__name__}:Failing"}, **changes)
    with pytest.raises(NoClientsLeft, match=r"^round 2, client \d \(and \d more\): it failed: the disk is full"):
        simulate(tmp_path / "run", tables)


@pytest.mark.integration
def test_nan_of_an_honest_client_is_a_failure_and_not_hostile(tmp_path):
    program = {"name": "federated", "rounds": 1, "cohort": 4}
    simulate(tmp_path / "run", build_tables(algorithm={"name": f"{__name__}:Overflowing"}, program=program))
    (line,) = read_rounds(tmp_path / "run")
    assert not line["refused"]
    (failure,) = line["gone"]
    assert "NaN or infinity" in failure["why"]
    assert not failure["hostile"]


@pytest.mark.integration
def test_nan_of_all_clients_is_a_divergence(tmp_path):
    with pytest.raises(Diverged):
        simulate(tmp_path / "run", build_tables(algorithm={"name": f"{__name__}:Overflowing", "clients": 4}))


@pytest.mark.integration
def test_early_stopping_without_a_whole_global_model_is_refused_before_clients_fail(tmp_path):
    tables = build_tables(algorithm={"name": "fed_per"}, early_stopping={"metric": "loss", "validation": 0.2})
    with pytest.raises(RecipeError, match="`fed_per` don't receive a whole model"):
        simulate(tmp_path / "run", tables)


def test_error_of_an_earlier_round_is_not_blamed_for_absent_clients():
    log = FailureLog()
    log.record(ClientFailure(0, 0, "it failed: NaN", sent_nothing=True, diverged=True))
    log.begin_round()
    error = log.build_error("round 2", "nobody is present", "start clients")
    assert error.problem.startswith("round 2: nobody is present")
    assert not isinstance(error, Diverged)
