"""Recipes with each federated algorithm and server optimizer train the models of a plain PyTorch loop.

The model has BatchNorm, dropout, and frozen and tied parameters. `QUORATE_ALL_CASES=1` also tries each of these alone.
"""

import os

import pytest
import torch

from quorate.core import registry
from quorate.core.doubts import accepting
from quorate.federated.round_log import read_rounds
from quorate.runs import final_model
from tests.conformance.federated.models import FEATURES, SIZES, build_tables, simulate
from tests.conformance.federated.references import ALGORITHMS, SERVER_OPTIMIZERS, FedBuff, read_state

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

MODELS = {"all": FEATURES, "plain": ()}  # the simulator has faster paths for a plain model
if os.environ.get("QUORATE_ALL_CASES") == "1":
    MODELS |= {feature: (feature,) for feature in FEATURES}
MOMENTUM = {"name": "sgd", "lr": 0.05, "momentum": 0.8, "weight_decay": 0.01}
EVERYONE = {"name": "federated", "rounds": 3, "cohort": 4, "epochs": 2, "batch": 5}
VARIANTS = {
    "fed_nova with momentum": ("fed_nova", {"mu": 0.0}, {"optimizer": MOMENTUM}),
    "fed_rep with momentum": ("fed_rep", {}, {"optimizer": MOMENTUM, "program": EVERYONE}),
    "weighted scaffold": ("scaffold", {"weighted": True}, {"program": EVERYONE}),
    "personal BatchNorm": ("fed_per", {"personal_layers": ["norm", "head"]}, {}),
    "fed_per with server momentum": ("fed_per", {}, {"outer_optimizer": {"name": "momentum"}}),
    "fed_nova with secure aggregation": ("fed_nova", {}, {"privacy": {"secure_aggregation": True}}),
}


def assert_same_model(run, expected, client=None):
    found = read_state(final_model.load(run, client=client).module)
    torch.testing.assert_close(found, expected, atol=2e-5, rtol=1e-4)


def compare(run, name, settings=None, **changes):
    assert name in ALGORITHMS, f"write the formula of `{name}` in references.py"
    build_reference, usual = ALGORITHMS[name]
    tables = build_tables(algorithm={"name": name, **usual, **(settings or {})}, **changes)
    simulate(run, tables)
    reference = build_reference(tables)
    for line in read_rounds(run):
        reference.run_round(line["accepted"])
    assert reference.round == tables["program"]["rounds"]
    is_personal = name in ("fed_per", "fed_rep", "local_only") or changes.get("buffers") == {"name": "local"}
    with accepting(["global"] * is_personal):
        assert_same_model(run, reference.x)
    for client in range(len(SIZES)):
        assert_same_model(run, reference.client_model(client), client)


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("name", registry.names("algorithm"))
def test_algorithm_follows_its_formula(tmp_path, name, model):
    compare(tmp_path / "run", name, features=MODELS[model])


@pytest.mark.slow
@pytest.mark.parametrize("name", registry.names("algorithm"))
def test_algorithm_leaves_local_running_statistics_on_the_clients(tmp_path, name):
    compare(tmp_path / "run", name, buffers={"name": "local"})


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_algorithm_follows_its_formula_with_other_settings(tmp_path, variant):
    name, settings, changes = VARIANTS[variant]
    compare(tmp_path / "run", name, settings, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("name", registry.names("outer_optimizer"))
def test_server_optimizer_follows_its_formula(tmp_path, name):
    assert name in SERVER_OPTIMIZERS, f"write the formula of `{name}` in references.py"
    compare(tmp_path / "run", "fed_avg", outer_optimizer={"name": name, "lr": 0.05})


@pytest.mark.parametrize("model", MODELS)
def test_fed_buff_follows_its_formula_with_stale_replies(tmp_path, model):
    tables = build_tables(
        MODELS[model],
        program={"name": "fed_buff", "rounds": 8, "concurrency": 4, "buffer": 2, "epochs": 1, "batch": 5},
        algorithm={"name": "fed_avg"},
        outer_optimizer={"name": "sgd", "lr": 0.8},
    )
    simulate(tmp_path / "run", tables)
    rounds = read_rounds(tmp_path / "run")
    assert any(set(line["accepted"]) - set(line["asked"]) for line in rounds)
    reference = FedBuff(tables)
    for line in rounds:
        for client in line["asked"]:
            reference.send(client)
        reference.run_round(line["accepted"])
    assert_same_model(tmp_path / "run", reference.x)
