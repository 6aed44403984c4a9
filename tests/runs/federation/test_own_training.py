"""Federations whose clients train by the user's function, against federated averaging by hand."""

from __future__ import annotations

import copy
import re

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.analyses.privacy_audit import run_views
from quorate.core.errors import QuorateError, RecipeError
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.runs import run
from quorate.runs.recipe import recipe
from quorate.runs.recipe.given import build_recipe
from tests.commands import call, refusal, stop_at
from tests.runs.check_lines import summary


class UndeclaredProx(FedProx):
    controls_local_steps = False


SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import quorate

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0.4).long()


def build():
    return nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Tanh(), nn.Linear(8, 2))


def fit(model, loader, round, state):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if state:
        optimizer.load_state_dict(state["optimizer"])
    optimizer.param_groups[0]["lr"] = 0.1 / (1 + round)
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    state["optimizer"] = optimizer.state_dict()
    return {"loss": loss, "lr": 0.1}


def evaluate(model, data):
    x, y = data
    return {"loss": nn.functional.cross_entropy(model(x), y), "accuracy": (model(x).argmax(1) == y).float().mean()}


def task(by_loss: bool = False):
    loader = DataLoader(TensorDataset(X[:60], Y[:60]), 7)
    how = {"evaluate": evaluate, "client_metric": "accuracy"}
    if by_loss:
        how = {"loss": nn.functional.cross_entropy, "metrics": {"accuracy": quorate.tasks.accuracy}}
    return quorate.own_training(build, fit, loader, (X[60:], Y[60:]), **how)


def ordinary():
    return quorate.Task(build, nn.functional.cross_entropy, (X, Y), (X, Y))
"""
HEAD = 'workers = 3\n[task]\nname = "own.py:task"\n[program]\nname = "federated"\nrounds = 3\n'
ALONE = "\n[comparison]\nclients = 0\n"


@pytest.fixture
def write(tmp_path):
    (tmp_path / "own.py").write_text(SCRIPT)

    def write(text):
        (tmp_path / "own.toml").write_text(text)
        return tmp_path / "own.toml"

    return write


@pytest.fixture
def script():
    exec(SCRIPT, names := {})
    return names


@pytest.mark.integration
def test_a_resumed_run_is_federated_averaging_by_samples_with_each_clients_state(write, script, tmp_path, monkeypatch):
    more = '[partition]\nname = "dirichlet"\nalpha = 1.0\n[record]\ncheckpoint = 1\n'
    read, where = recipe.load(write(HEAD + more)), tmp_path / "run"
    with pytest.raises(KeyboardInterrupt):
        run.simulate(read, 3, where, progress=stop_at(2))
    result = run.resume(where)

    training, states = read.training(3, None), [{}, {}, {}]
    model, samples = training.gradient.objective.model, list(zip(script["X"], script["Y"], strict=False))
    assert len({len(shard) for shard in training.shards}) > 1
    for number in range(3):
        total = dict.fromkeys(model.state_dict(), 0.0)
        for shard, state in zip(training.shards, states, strict=True):
            local = copy.deepcopy(model)
            script["fit"](local, DataLoader([samples[each] for each in shard], 7), number, state)
            total = {name: each + local.state_dict()[name] * len(shard) / 60 for name, each in total.items()}
        model.load_state_dict(total)
    torch.testing.assert_close(load_file(where / "parameters.safetensors"), dict(model.state_dict()))
    assert result["accuracy"] == script["evaluate"](model, (script["X"][60:], script["Y"][60:]))["accuracy"]
    compared = run.run_folder.read(where)["comparison"]
    assert all(compared[name]["clients"] == 3 for name in ("federated", "alone", "pooled"))
    assert call(monkeypatch, "predict", where) == 0
    with pytest.raises(QuorateError, match="the task's own code"):
        run_views._record_federated_views(read, 3, training, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        HEAD + '[[codec]]\nname = "error_feedback"\n[[codec]]\nname = "int8"\n[outer_optimizer]\nname = "adam"' + ALONE,
        HEAD + "[privacy]\nclip_norm = 1.0\nnoise_multiplier = 0.5" + ALONE,
        HEAD + '[aggregator]\nname = "median"\nf = 1\n[attack]\nname = "label_flip"' + ALONE,
        HEAD + 'held_out = 0.2\n[algorithm]\nname = "fed_per"',
        HEAD + '[early_stopping]\nmetric = "accuracy"\nvalidation = 0.2' + ALONE,
        HEAD.replace('"federated"', '"fed_buff"') + "buffer = 2\nconcurrency = 3" + ALONE,
        HEAD.replace(':task"', ':task"\nby_loss = true'),
    ],
    ids=["codec", "privacy", "robust", "personal", "stopping", "asynchronous", "loss"],
)
def test_other_parts_of_a_recipe_are_checked_and_run(write, tmp_path, text):
    read = recipe.load(write(text))
    assert "sent" in dict(summary(read))["forecast"]
    result = run.simulate(read, 3, tmp_path / "run")
    assert 0 <= result["accuracy"] <= 1
    assert "failed" not in run.run_folder.read(tmp_path / "run").get("diagnosis", {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "says"),
    [
        (HEAD + "[privacy]\nexample_clip_norm = 1.0\nexample_noise_multiplier = 1.0", "example-level privacy"),
        (HEAD + '[privacy]\nsecure_aggregation = "encrypted_proofs"', "encrypted proofs recompute"),
        (HEAD + "audits = 1", "audits recompute"),
        (HEAD + '[record]\ncommitments = "replies"', "is for audits"),
        (HEAD + '[algorithm]\nname = "scaffold"', "`scaffold` has to control"),
        (HEAD + f'[algorithm]\nname = "{__name__}:UndeclaredProx"', "a proximal term"),
        (HEAD + '[attack]\nname = "fewer_steps"', "a limited number of steps"),
        (HEAD + "partial = true", "`partial` can't"),
        (HEAD + "batch = 10", "`batch` in [program] would be ignored"),
        (HEAD + "epochs = 1", "`epochs` in [program] would be ignored"),
        (HEAD + '[learning_rate]\nname = "constant"', "[learning_rate] would be ignored"),
        (HEAD + "[training]\naccumulate = 2", "[training] would be ignored"),
        (HEAD + '[optimizer]\nname = "sgd"', "would ignore [optimizer]"),
        (HEAD.replace('"federated"\nrounds', '"local_sgd"\nsteps') + '[optimizer]\nname = "sgd"', "single gradients"),
        (HEAD.replace(":task", ":ordinary"), "needs an [optimizer]"),
    ],
)
def test_check_and_run_refuse_what_the_code_would_ignore_or_cannot_promise(write, monkeypatch, capsys, text, says):
    path = write(text)
    message = refusal(monkeypatch, capsys, "check", path)
    assert says in " ".join(message.split())
    assert refusal(monkeypatch, capsys, "run", path, "--out", path.parent / "run") == message
    assert not (path.parent / "run").exists()


def test_a_task_from_python_gets_no_default_optimizer(script):
    read = build_recipe(script["task"](), {"program": {"name": "federated", "rounds": 1}})
    assert not re.search(r"\[optimizer|batch =|epochs =|learning_rate", read.to_toml())
    with pytest.raises(RecipeError, match="local steps that Quorate computes"):
        read.program.keywords["optimizer"].update(None)


@pytest.mark.integration
def test_a_task_without_test_data_is_trained(script, tmp_path):
    task = quorate.own_training(
        script["build"], script["fit"], DataLoader(list(zip(script["X"], script["Y"], strict=True)), 9)
    )
    done = quorate.simulate(task, 2, rounds=1, out=tmp_path / "run")
    assert isinstance(done.model, nn.Sequential)
