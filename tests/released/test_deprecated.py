"""Names that Quorate itself no longer uses do what they did in their release, by the paths that they had there."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError, RunError
from quorate.engines.local_training.losses import BatchedLoss
from quorate.engines.local_training.steps import UpdateRule
from quorate.federated.local import train
from quorate.programs.gossip import gossip
from quorate.programs.sparse_server import sparse_server
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import resolve
from tests.engines.local_training.local_work import planned
from tests.tiny import classes, training

SAMPLES = Path(__file__).parent / "v0_2"

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def released(path: str):
    """Return an object by its path below `quorate` in a release."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(f"quorate.{module}"), name)


def test_commands_are_listed_with_their_place_and_help():
    commands = released("cli.commands.COMMANDS")
    assert commands["run"][0] == "runs:run"
    assert commands["federation"][0] == "federation:app"
    assert commands["join"] == ("elastic:join", "join an elastic run as a worker")
    assert commands["member"] == ("elastic:member", "")


@pytest.mark.parametrize("path", ["cli_elastic.require", "cli.elastic.require"])
def test_flags_of_elastic_runs_are_checked(path):
    require = released(path)
    require(True, 4, 2, True)
    require(False, None, None, False)
    with pytest.raises(RecipeError, match="needs real processes"):
        require(True, None, None, False)
    with pytest.raises(RecipeError, match="are for elastic runs"):
        require(False, 4, 2, False)


@pytest.mark.integration
@pytest.mark.parametrize("path", ["cli_federation.refuse", "cli.federation.refuse"])
@pytest.mark.parametrize("how", ["torchrun", "--elastic"])
def test_only_federated_recipes_are_refused(samples, path, how):
    released(path)(Path("proof.toml"), how)
    with pytest.raises(RecipeError, match=f"{how} is not for federations"):
        released(path)(Path("federated.toml"), how)


def test_clients_are_informed_and_a_failure_is_only_printed(samples, monkeypatch, capsys):
    def fail(where):
        raise RunError(f"the port of {where.name} is in use")

    run_folder.update(Path("federated/run"), {"identity": "identities"})
    monkeypatch.setattr("quorate.runs.federation.ended.inform_clients", fail)
    released("cli.federation.inform_clients")(Path("federated/run"))
    assert "the port of run is in use" in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(("error", "status"), [(KeyboardInterrupt(), "stopped"), (RunError("no clients"), "failed")])
def test_the_end_of_a_server_is_recorded(samples, error, status):
    where, seen = Path("federated/run"), {}

    def serve():
        with released("runs.federation.operators.recorded_end")(where, Path("data")):
            seen.update(json.loads((where / "run.json").read_text()))
            raise error

    with pytest.raises(type(error)):
        serve()
    assert (seen["status"], seen["data"]) == ("running", str(Path("data").resolve()))
    assert run_folder.read(where)["status"] == status


@pytest.mark.parametrize("path", ["loading.trains_tables", "runs.recipe.builders.trains_tables"])
def test_programs_for_tables_are_recognised(path):
    assert released(path)(sparse_server)
    assert not released(path)(gossip)


@pytest.mark.integration
@pytest.mark.parametrize("path", ["loading.dense", "runs.recipe.builders.require_dense"])
def test_a_table_is_no_dense_task(samples, path):
    dense, table = classes(), run_folder.read_run_recipe(Path("table")).training(2, None).task
    assert released(path)(dense, "gossip") is dense
    with pytest.raises(RecipeError, match=r"`sparse_server` trains an embedding table"):
        released(path)(table, "sparse_server")


def test_a_model_that_split_learning_cannot_cut_is_refused():
    def recipe(**program):
        whole = {"workers": 5, "program": {"steps": 1, **program}, "optimizer": {"name": "sgd", "lr": 0.1}}
        return resolve(whole, "split", Path())

    require_divisible = released("runs.split_models.require_divisible")
    require_divisible(recipe(name="gossip"), training())
    require_divisible(recipe(name="split_learning", cut=1), training())
    with pytest.raises(RecipeError, match="cut"):
        require_divisible(recipe(name="split_learning", cut=99), training())


@pytest.mark.parametrize("path", ["engines.stacks.gradients", "training.batched_gradients.mlp_gradients"])
@pytest.mark.parametrize("shared", [True, False])
def test_gradients_of_replicas_are_those_of_each_one(path, shared):
    made = training(classes(l2=0.1))
    batches = [made.batch(rank, 0, 5) for rank in range(3)]
    indices = torch.stack([batch.indices for batch in batches])
    own = torch.stack([made.initial() * (1 if shared else rank + 1) for rank in range(3)])
    given = own[0] if shared else own, made.train.x[indices], made.train.y[indices]
    losses, rows = released(path)(made.gradient.objective, made.layout, *given)
    for rank, batch in enumerate(batches):
        loss, gradient = made.gradient(own[rank], batch)
        assert float(losses[rank]) == pytest.approx(loss, rel=1e-5)
        torch.testing.assert_close(rows[rank], gradient)


def convolutional():
    features = nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(features, nn.Flatten(), nn.Linear(8, 3))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("module", "function", "kind"),
    [("engines.cohorts_chains", "chain_of", "Chain"), ("engines.local_training.convnet", "convnet_of", "ConvNet")],
)
@pytest.mark.parametrize("settings", [{}, {"proximal": 0.5}, {"trainable": (slice(0, 20),)}])
def test_a_convolutional_network_trains_a_client_as_its_optimizer_would(module, function, kind, settings):
    made = training(classes(convolutional, shape=(1, 6, 6), l2=0.1))
    objective, (work,) = made.gradient.objective, planned(made, [10], epochs=2, **settings)
    network = released(f"{module}.{function}")(objective, made.layout)
    assert isinstance(network, released(f"{module}.{kind}"))
    rule, loss = UpdateRule.from_works([work], objective.l2), BatchedLoss(objective.loss, made.train.y)
    parameters, history = network.train(work, rule, made.train, loss)
    torch.testing.assert_close(parameters, train(made.gradient, made.layout, work).parameters)
    assert len(history) == 6
    assert history[0] == pytest.approx(made.gradient(work.start, next(work.batches))[0], rel=1e-5)
    _, history = network.train(replace(work, start=work.start * torch.nan), rule, made.train, loss)
    assert len(history) == 1


def test_other_models_are_no_convolutional_networks():
    def tied():
        layer = nn.Linear(6, 6)
        return nn.Sequential(layer, layer)

    for model in (tied, lambda: nn.Sequential(nn.Dropout(), nn.Linear(6, 3))):
        made = training(classes(model))
        assert released("engines.local_training.convnet.convnet_of")(made.gradient.objective, made.layout) is None


def test_the_accuracies_of_a_table_of_attacks_are_read():
    rows = {
        "no attack": {"a": {"accuracy": 0.9}},
        "x": {"a": {"accuracy": 0.5}, "b": {"failed": "why"}},
        "y": {"a": {"accuracy": 0.0, "stopped": "nan"}, "b": {"accuracy": 0.7, "triggered": 0.5}},
    }
    worst = released("runs.report.attacks.worst")
    assert [worst(rows, each, "no attack") for each in "abc"] == [("y", 0.0), ("y", 0.7), None]
    assert released("runs.report.attacks.withstood")(rows["y"]["b"]) == 0.5
