"""Running statistics stay an average of the clients' values through codecs, late replies and attacks."""

import asyncio
from dataclasses import dataclass, replace

import pytest
import torch

from quorate.core.doubts import accepting
from quorate.core.release_rules import RULES_OF_0_4
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client import make_client
from quorate.federated.round_log import read_rounds
from quorate.runs import final_model
from quorate.runs.proofs import server_audit
from quorate.runs.recipe.recipe import resolve
from tests.conformance.federated import references
from tests.conformance.federated.models import build_tables, simulate
from tests.engines.federation_lab import create_identities, lab

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

RANDOM_K = [{"name": "random_k", "ratio": 0.1, "scaled": True}]
ONE_ROUND = {"name": "federated", "rounds": 1, "cohort": 4, "epochs": 1, "batch": 5}


@dataclass(frozen=True)
class WithSummary(FedAvg):
    """Also sends a tensor that is no part of the model."""

    def says(self, parameters, layout):
        return {"update": parameters, "summary": parameters[:20]}

    def client(self, memory, given, local):
        outcome = yield from super().client(memory, given, local)
        return outcome._replace(updates={**outcome.updates, "summary": torch.ones(20)})


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"codec": [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.1}]},
        {"algorithm": {"name": "fed_per"}},
        {"algorithm": {"name": f"{__name__}:WithSummary"}},
        {"privacy": {"secure_aggregation": True}},
    ],
    ids=["random_k", "top_k", "fed_per", "further tensor", "secure"],
)
def test_codec_leaves_running_statistics_exact(tmp_path, changes):
    tables = build_tables(program=ONE_ROUND, algorithm={"name": "fed_avg"}, codec=RANDOM_K) | changes
    simulate(tmp_path / "run", tables)
    reference = references.FedAvg(tables)
    reference.run_round(read_rounds(tmp_path / "run")[0]["accepted"])
    with accepting(["global"]):
        found = final_model.load(tmp_path / "run").module.state_dict()
    for name in reference.statistics:
        torch.testing.assert_close(found[name], reference.x[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"downlink": RANDOM_K},
        {"attack": {"name": "gaussian"}, "adversary": {"f": 1}},
        {"aggregator": {"name": "geometric_median", "f": 1}, "buffers": {"name": "local"}},
        {
            "program": {"name": "volunteers", "steps": 20, "batch": 16},
            "codec": RANDOM_K,
            "partition": None,
            "comparison": None,
        },
    ],
    ids=["downlink", "attack", "robust", "volunteers"],
)
def test_variances_stay_positive(tmp_path, changes):
    simulate(tmp_path / "run", build_tables(**changes))
    with accepting(["global"]):
        assert final_model.load(tmp_path / "run").module.norm.running_var.min() > 0


def test_audit_of_the_server_reproduces_late_running_statistics(tmp_path):
    program = {"name": "fed_buff", "rounds": 6, "concurrency": 4, "buffer": 2}
    simulate(tmp_path / "run", build_tables(program=program, codec=RANDOM_K, record={"commitments": "replies"}))
    assert not server_audit.audit(tmp_path / "run").findings


def test_real_clients_train_the_model_of_the_simulation(tmp_path):
    tables = build_tables(
        ["batch_norm"],  # no dropout: these clients are threads, and share a random generator
        program=ONE_ROUND | {"rounds": 2},
        algorithm={"name": "fed_per"},
        codec=RANDOM_K,
        downlink=[{"name": "int8"}],
    )

    async def train():
        recipe = resolve(tables, "federation", tmp_path)
        async with lab(tmp_path, recipe, create_identities(tmp_path, 4)) as federation:
            await asyncio.gather(*map(federation.join, range(4)))
            return await federation.server

    assert asyncio.run(train())["parameters_sha256"] == simulate(tmp_path / "simulated", tables)["parameters_sha256"]


def test_run_of_0_4_keeps_its_personal_layer_and_messages(tmp_path):
    recipe = resolve(build_tables(algorithm={"name": "fed_per"}, codec=RANDOM_K), "federation", tmp_path)
    training = recipe.training(4, None)
    training.task = replace(training.task, rules=RULES_OF_0_4)
    old = make_client(recipe.program, training, recipe.exchange, 4)
    assert old.algorithm.personal_layers == ("norm",)
    assert len(old.uplink.emits(training.initial())) == 1
