"""Every command trains the same model from the same recipe: the model of a plain PyTorch loop."""

from __future__ import annotations

import pytest
import torch

import quorate
from quorate.analyses.advice.search import advise
from quorate.analyses.advice.simulations import Trainings, prepare_candidate
from quorate.analyses.advice.strategies import list_strategies, single_machine_strategy
from quorate.analyses.advice.trial import simulate
from quorate.analyses.attack_matrix import simulate_cell
from quorate.analyses.privacy_audit import audit as audits
from quorate.core.errors import RecipeError, RunError
from quorate.runs import run_folder
from quorate.runs.open_run import build_program
from quorate.runs.recipe.recipe import resolve
from tests import emulated_gpu

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("without_reports"),
    pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning"),
]

X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :1] * X[:, 1:2] + 2 * X[:, 2:3]


def build_model():
    model = torch.nn.Linear(4, 1)
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    return model


def rmse(output, y):
    return (output - y).square().mean().sqrt()


def task(root: bool = False):
    loss = rmse if root else torch.nn.functional.mse_loss
    return quorate.Task(build_model, loss, (X[:64], Y[:64]), (X[64:], Y[64:]))


BASE = {
    "workers": 2,
    "task": {"name": f"{__name__}:task"},
    "program": {"name": "synchronous_sgd", "epochs": 3, "batch": 8},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "diagnosis": {"trials": 0},
}
FALLBACK = {"workers": 1, "task": {"name": f"{__name__}:task", "root": True}, "training": {"accumulate": 4}}
FEDERATED = {"workers": 4, "program": {"name": "federated", "rounds": 3, "batch": 8}}
CASES = {
    "epochs": BASE,
    "fallback": BASE | FALLBACK,
    "vectorised": BASE | {"workers": 4, "simulator": {"batching": "vectorised"}},
    "crash": BASE
    | {
        "workers": 4,
        "cluster": {"seconds_per_sample": "1 ms", "event": [{"kind": "crash", "ranks": [3], "at": "20 ms"}]},
    },
    "early stopping": BASE
    | {
        "optimizer": {"name": "sgd", "lr": 0.9},
        "record": {"evaluate": 1},
        "early_stopping": {"metric": "loss", "patience": 2, "validation": 0.25},
    },
    "federated fallback": BASE | FALLBACK | FEDERATED,
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def loss_of_advice(recipe):
    candidate = prepare_candidate(list_strategies(recipe, False)[0], Trainings(None), 12)
    return simulate(candidate.recipe, candidate.training).points[-1].measures["test_loss"]


def parameters_of_audit(recipe, folder, monkeypatch):
    attacked = []

    def remember(played, progress):
        attacked.append(played.parameters)
        return []

    monkeypatch.setattr(audits, "select_attacks", lambda recipe, training: {"remember": remember})
    monkeypatch.setattr(audits, "compute_bounds", lambda *_: [])
    audits.audit(recipe, folder, None)
    return attacked[0]


def test_epochs_and_a_fallback_give_the_model_of_a_plain_loop(tmp_path):
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(5):
        optimizer.zero_grad()
        rmse(model(X[:64]), Y[:64]).backward()
        optimizer.step()
    expected = rmse(model(X[64:]), Y[64:]).item()

    tables = BASE | FALLBACK | {"program": {"name": "synchronous_sgd", "epochs": 5, "batch": 64}}
    assert simulate_cell(resolve(tables, "recipe", tmp_path), None)["loss"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_attack_advice_and_audit_train_the_model_of_a_run(case, tmp_path, monkeypatch):
    quorate.run(CASES[case], out="run")
    result = run_folder.recorded_result(tmp_path / "run")
    recipe = resolve(CASES[case], "recipe", tmp_path)

    assert simulate_cell(recipe, None)["loss"] == result["loss"]
    if case == "crash":
        with pytest.raises(RecipeError, match="divided anew"):
            audits.audit(recipe, tmp_path / "audit", None)
    else:
        audited = parameters_of_audit(recipe, tmp_path / "audit", monkeypatch)
        assert run_folder.sha256(audited) == result["parameters_sha256"]
    if case not in ("early stopping", "federated fallback"):  # advice replaces the first, and refuses the second
        assert loss_of_advice(recipe) == result["loss"]


@pytest.mark.slow
def test_sweep_and_compare_train_the_model_of_a_run(tmp_path):
    tables = CASES["fallback"]
    quorate.run(tables, out="run")
    digest = run_folder.recorded_result(tmp_path / "run")["parameters_sha256"]

    def count_equal_runs():
        results = [run_folder.recorded_result(file.parent) for file in tmp_path.glob("runs/**/run.json")]
        return sum(each["parameters_sha256"] == digest for each in results)

    quorate.sweep(tables, {"optimizer.lr": [0.1, 0.2]}, seeds=1, processes=1)
    assert count_equal_runs() == 1
    quorate.compare(tables, BASE)
    assert count_equal_runs() == 2


@pytest.mark.parametrize(
    "train", [loss_of_advice, lambda recipe: simulate_cell(recipe, None)], ids=["advise", "attack"]
)
def test_analyses_compute_on_the_device_of_the_recipe(train, tmp_path, monkeypatch):
    emulated_gpu.install(monkeypatch)
    train(resolve(BASE | {"processes": {"device": "cuda"}}, "recipe", tmp_path))
    assert len(emulated_gpu.BACKWARD_PASSES) >= 24


@pytest.mark.slow
def test_advice_says_that_its_target_replaces_early_stopping(tmp_path, capsys):
    advise(resolve(CASES["early stopping"], "recipe", tmp_path), "steps=2")
    assert "[early_stopping] is not used" in capsys.readouterr().err


def test_a_program_is_not_built_from_unresolved_epochs(tmp_path):
    recipe = resolve(BASE, "recipe", tmp_path)
    with pytest.raises(RecipeError, match="`epochs` have not been converted"):
        build_program(recipe, 2, recipe.training(2, None))


def test_strategy_that_the_aggregator_rules_out_is_refused(tmp_path):
    tables = {
        "workers": 4,
        "program": {"name": "synchronous_sgd", "steps": 2},
        "aggregator": {"name": "median", "f": 1},
    }
    alone = single_machine_strategy(resolve(BASE | tables, "recipe", tmp_path))
    with pytest.raises(RunError, match="median"):
        prepare_candidate(alone, Trainings(None), 2)
