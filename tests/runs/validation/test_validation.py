"""Cross-validation and leave-one-site-out validation, compared with a plain PyTorch loop and scikit-learn."""

from __future__ import annotations

import asyncio
import os
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch

from quorate.core.errors import RecipeError, Stopped
from quorate.federated import InMemoryReply
from quorate.federated.client import Client
from quorate.federated.folds import Fold, FoldRows
from quorate.federated.validation.fold_server import FoldServer
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run import begin, resume, simulate
from quorate.runs.validation.fold_files import FoldFiles
from quorate.statistics.results import read_study
from tests.runs.check_lines import summary
from tests.runs.validation.tables import make_recipe, write_sites

ALL_CASES = bool(os.environ.get("QUORATE_ALL_CASES"))
BOTH = {"folds": 2, "leave_one_site_out": True}
SYNCHRONOUS = {"name": "synchronous_sgd", "steps": 3}
QUIET = {run_folder.WITHOUT_REPORT: "a test"}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    write_sites(folder)
    return folder


def run(recipe, where, data):
    return simulate(recipe, recipe.workers, where, data, more=QUIET)


def load_models(where):
    return torch.stack([FoldFiles(where).load(Fold("cross_validation", each))["parameters"] for each in range(2)])


def predict_by_plain_loop(training, parts, rates):
    """Return the output for each row of a model that gradient descent has fitted to the other parts."""
    task, outputs = training.task, {}
    training.gradient.adopt(training.initial())
    for part in parts.unique():
        model = task.model()
        model.load_state_dict(deepcopy(training.gradient.objective.model.state_dict()))
        for rate in rates:
            optimizer = torch.optim.SGD(model.parameters(), rate)
            optimizer.zero_grad()
            task.loss(model(task.train.x[parts != part]), task.train.y[parts != part]).backward()
            optimizer.step()
        outputs[int(part)] = model(task.train.x).detach()
    return torch.stack([outputs[int(part)][row] for row, part in enumerate(parts)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "changes"),
    [
        ("sick", {"privacy": {"secure_aggregation": "key_holders"}, "program": {"rounds": 1}}),
        ("dose", {"program": SYNCHRONOUS}),
        *[("dose", {"learning_rate": {"name": "cosine", "steps": 3}})] * ALL_CASES,
        *[("sick", {"program": SYNCHRONOUS})] * ALL_CASES,
    ],
)
def test_the_measures_are_those_of_a_plain_loop_and_the_model_keeps_its_bits(tmp_path, data, target, changes):
    from sklearn.metrics import brier_score_loss, r2_score, roc_auc_score

    recipe = make_recipe(tmp_path, target, study=BOTH, **changes)
    result = run(recipe, tmp_path / "run", data)
    alone = run(make_recipe(tmp_path, target, **changes), tmp_path / "alone", data)
    assert (result["parameters_sha256"], result["steps"]) == (alone["parameters_sha256"], alone["steps"])
    training, study = recipe.training(4, data), read_study(tmp_path / "run")
    rates = [0.5 * recipe.program.keywords["learning_rate"](step, 4) for step in range(alone["steps"])]
    folds, y = FoldRows(training, training.task.records.schema, 2).assigned, training.task.train.y
    assert [each.design for each in study.validations] == ["cross_validation", "leave_one_site_out"]
    for validation, parts in zip(study.validations, (folds, training.task.train.key), strict=True):
        outputs, measures = predict_by_plain_loop(training, parts, rates), validation.pooled.measures
        assert (validation.pooled.rows, len(validation.by_site), validation.warnings) == (225, 4, ())
        if target == "dose":
            assert measures["r2"].value == pytest.approx(r2_score(y, outputs), abs=1e-5)
        else:
            risks = outputs.softmax(dim=1)[:, 1]
            assert measures["brier"].value == pytest.approx(brier_score_loss(y, risks), abs=1e-5)
            if validation.design == "cross_validation":
                assert measures["auc"].value == pytest.approx(roc_auc_score(y, risks), abs=2e-3)
            else:  # small sites' AUCs are rounded
                by_site = [roc_auc_score(y[parts == each], risks[parts == each]) for each in parts.unique()]
                assert measures["auc"].value == pytest.approx(np.mean(by_site), abs=5e-3)


@pytest.mark.integration
def test_repeated_rows_of_patients_with_random_outcomes_have_no_auc_above_chance(tmp_path):
    generator = np.random.default_rng(3)
    x, sick = generator.normal(size=(60, 40)).round(2), generator.choice(["no", "yes"], 60)
    lines = [",".join([f"P{each}", *map(str, x[each]), sick[each]]) for each in list(range(60)) * 4]
    (tmp_path / "site0.csv").write_text(
        "\n".join([f"patient,{','.join(f'x{each}' for each in range(40))},sick", *lines])
    )

    def measure(name, **task):
        tables = {"task": {"features": [], **task}, "partition": {"name": "iid"}, "study": {"folds": 3}}
        run(make_recipe(tmp_path, workers=2, program={"rounds": 1, "epochs": 10}, **tables), tmp_path / name, tmp_path)
        return read_study(tmp_path / name).validations[0].pooled.measures["auc"]

    auc = measure("groups")
    assert auc.lower < 0.4 < 0.5 < auc.upper
    if ALL_CASES:  # the same rows without their ids seem to have a signal
        assert measure("rows", independent_rows=True, predictors=[f"x{each}" for each in range(40)]).lower > 0.75


@pytest.mark.integration
def test_an_interrupted_run_trains_only_the_missing_folds_and_each_stops_early(tmp_path, data, monkeypatch):
    stopping = {"metric": "brier", "validation": 0.3, "patience": 1}
    changes = {"program": SYNCHRONOUS, "early_stopping": stopping, "record": {"evaluate": 1}}
    recipe, save, log = make_recipe(tmp_path, study={"folds": 2}, **changes), FoldFiles.save, []
    run(recipe, tmp_path / "whole", data)

    def interrupt(files, fold, tree):
        save(files, fold, tree)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(FoldFiles, "save", interrupt)
        with pytest.raises(KeyboardInterrupt):
            run(recipe, tmp_path / "run", data)
    resume(tmp_path / "run", log=log.append)
    assert log == ["training without fold 2"]
    assert read_study(tmp_path / "run") == read_study(tmp_path / "whole")


@pytest.mark.slow
def test_a_real_federation_that_is_stopped_in_a_fold_has_the_models_of_its_simulation(tmp_path, data, monkeypatch):
    from quorate.runs.federation.client import run_client
    from tests.engines.federation_lab import create_identities, lab

    write_sites(tmp_path, (60, 45, 30))
    recipe = make_recipe(
        tmp_path,
        workers=3,
        program={"rounds": 2, "batch": 16},
        algorithm={"name": "scaffold"},
        early_stopping={"metric": "auc", "validation": 0.2},
        study={"folds": 2},
        privacy={"secure_aggregation": True},
        federation={"reconnect": 0.02, "reconnect_most": 0.1},
    )
    run(recipe, tmp_path / "simulated", tmp_path)
    identities, commit = create_identities(tmp_path, 3), FoldServer.commit

    def stop(server, round, *arguments):
        if round == 6:  # the sum of the second fold's last round is revealed
            monkeypatch.undo()
            raise Stopped("a test")
        commit(server, round, *arguments)

    async def main():
        async with lab(tmp_path, recipe, identities) as first:
            join = partial(run_client, recipe=recipe, give_up=60, log=first.log.append)
            for number in range(3):
                (tmp_path / f"s{number}").mkdir()
                (tmp_path / f"site{number}.csv").rename(tmp_path / f"s{number}" / "site.csv")
            clients = asyncio.gather(
                *(join(first.identity(n), home=tmp_path / f"h{n}", data=tmp_path / f"s{n}") for n in range(3))
            )
            with pytest.raises(Stopped):
                await first.server
        async with lab(tmp_path, recipe, identities, first.port) as second:
            return (await asyncio.gather(second.server, clients))[0]

    monkeypatch.setattr(FoldServer, "commit", stop)
    assert asyncio.run(asyncio.wait_for(main(), 100))["steps"] == 2
    assert torch.equal(load_models(tmp_path / "run"), load_models(tmp_path / "simulated"))
    assert read_study(tmp_path / "run").validations == read_study(tmp_path / "simulated").validations


@pytest.mark.integration
def test_the_update_of_a_client_that_ignores_the_fold_is_not_used(tmp_path, data, monkeypatch):
    reply = Client._build_reply

    def reply_like_an_old_version(clients, task, done):
        memory, found = reply(clients, task, done)
        numbers = {name: each for name, each in found.numbers.items() if name != "fold" or task.client != 1}
        return memory, InMemoryReply(found.client, found.round, found.messages, numbers)

    monkeypatch.setattr(Client, "_build_reply", reply_like_an_old_version)
    run(make_recipe(tmp_path, program={"rounds": 1}, study={"folds": 2}), tmp_path / "run", data)
    warning = read_study(tmp_path / "run").validations[0].warnings[0]
    assert warning == "the model without fold 1 also lacks sites that took part in none of its rounds: site1"


@pytest.mark.integration
def test_other_tasks_with_classes_have_folds_too(tmp_path):
    whole = {"workers": 2, "task": {"name": "digits"}, "program": SYNCHRONOUS, "optimizer": {"name": "sgd", "lr": 0.1}}
    run(resolve(whole | {"study": {"folds": 2}}, "digits", tmp_path), tmp_path / "run", None)
    assert read_study(tmp_path / "run").validations[0].pooled.rows == 1438


@pytest.mark.integration
def test_check_counts_the_trainings(tmp_path, data):
    lines = dict(summary(make_recipe(tmp_path, program=SYNCHRONOUS, study=BOTH), data))
    assert lines["study"].startswith("the run trains 7 models: one on all training rows, 2 without one fold each, 4 ")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"study": {"folds": 1}}, "at least 2"),
        ({"study": {"times": [1.0]}}, "belong to the cohort's description"),
        ({"study": {"min_cell": 9}}, "has no effect"),
        ({"workers": 1}, "needs 2 to 50 sites, and there are 1"),
        ({"workers": 3, "privacy": {"secure_aggregation": True}}, "a secure sum has 2 updates, but `min_clients` is 3"),
        ({"aggregator": {"name": "trimmed_mean", "f": 2}, "workers": 5}, "without one of 5 sites"),
        ({"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, "would spend the privacy budget again"),
        ({"algorithm": {"name": "ditto"}}, "personal models of `ditto`"),
        ({"program": {"name": "fed_buff", "buffer": 2, "concurrency": 2}}, "not possible with `fed_buff`"),
        ({"program": {"name": "pipeline", "steps": 3, "batch": 8}}, "not possible with `pipeline`"),
    ],
)
def test_a_recipe_whose_study_is_not_possible_is_refused(tmp_path, changes, message):
    with pytest.raises(RecipeError, match=message):
        make_recipe(tmp_path, **{"study": BOTH} | changes)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "engine", "message"),
    [
        ({"task": {"file": "site0.csv"}, "workers": 1}, "simulator", "2 to 50 sites, and the data have 1"),
        (
            {"task": {"rows": {"a": {"min": 2}}}, "study": {"folds": 20}, "workers": 1},
            "simulator",
            "`folds` is 20, but the",
        ),
        ({}, "elastic", "not possible on the engine `elastic`"),
    ],
)
def test_a_run_whose_study_is_not_possible_gets_no_folder(tmp_path, data, changes, engine, message):
    recipe = make_recipe(tmp_path, **{"study": BOTH, "program": SYNCHRONOUS} | changes)
    with pytest.raises(RecipeError, match=message):
        begin(recipe, engine, recipe.workers, tmp_path / "run", data)
    assert not (tmp_path / "run").exists()
