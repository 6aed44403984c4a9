"""Federations whose server can read sums of updates only."""

from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError, RunError
from quorate.core.jsonl import read_lines
from quorate.federated.round_log import read_rounds
from quorate.federated.server_model import ServerModel
from quorate.federated.weight_unit import WeightUnit
from quorate.privacy.secure_aggregation import NotRecoverable
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve
from quorate.tasks import Data, Task

WHOLE = {
    "workers": 6,
    "task": {"name": "digits", "hidden": 8},
    "partition": {"name": "dirichlet", "alpha": 0.5},
    "program": {"name": "federated", "rounds": 4, "cohort": 4, "batch": 20},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "privacy": {"secure_aggregation": True},
    "comparison": {"clients": 0},
    "record": {"metrics": 1, "evaluate": 0, "checkpoint": 2},
}


def recipe(**changes):
    whole = copy.deepcopy(WHOLE)
    for name, change in changes.items():
        whole[name] = whole.get(name, {}) | change if isinstance(change, dict) else change
    return resolve(whole, "protected", Path())


def run(folder, **changes):
    chosen = recipe(**changes)
    return runs.simulate(chosen, chosen.workers, folder)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["fed_avg", "scaffold", "fed_nova"])
def test_the_model_is_that_of_readable_updates_up_to_rounding(tmp_path, algorithm):
    found = {}
    for name, secure in (("plain", False), ("key_holders", True), ("pairwise", "pairwise")):
        result = run(tmp_path / name, algorithm={"name": algorithm}, privacy={"secure_aggregation": secure})
        found[name] = load_file(tmp_path / name / "parameters.safetensors"), result["parameters_sha256"]
    assert found["key_holders"][1] == found["pairwise"][1]
    for key, expected in found["plain"][0].items():
        assert torch.allclose(found["key_holders"][0][key], expected, atol=1e-5)


def wards():
    """Return a task whose features differ in scale by ten orders of magnitude, and a model that normalises them."""
    x = torch.randn(120, 3, generator=torch.Generator().manual_seed(0)) * torch.tensor([1e-5, 1.0, 1e5])
    data = Data(x, (x[:, 2] > 0).long())

    def model():
        return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))

    return Task(model, functional.cross_entropy, data, data)


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize("changes", [{}, {"privacy": {"bits": 16}}, {"algorithm": {"name": "fed_per"}}])
def test_running_statistics_are_averaged_at_any_scale(tmp_path, changes):
    task, found = {"name": "tests.programs.test_protected:wards"}, {}
    for secure in (False, True):
        privacy = {**changes.get("privacy", {}), "secure_aggregation": True} if secure else {}
        whole = WHOLE | {"task": task, "partition": {"name": "iid"}} | changes | {"privacy": privacy}
        runs.simulate(resolve(whole, "wards", Path()), 6, tmp_path / str(secure))
        found[secure] = load_file(tmp_path / str(secure) / "parameters.safetensors")
    for name, expected in found[False].items():
        atol = 0.02 if "bits" in changes.get("privacy", {}) else 1e-5
        assert torch.allclose(found[True][name], expected, rtol=1e-3, atol=atol), name


@pytest.mark.slow
def test_an_asynchronous_server_reveals_sums_of_late_updates(tmp_path):
    program = {"name": "fed_buff", "rounds": 40, "concurrency": 5, "buffer": 3, "batch": 20}
    chosen = resolve(copy.deepcopy(WHOLE) | {"program": program}, "protected", tmp_path)
    assert runs.simulate(chosen, 6, tmp_path / "run")["accuracy"] > 0.6


@pytest.mark.slow
def test_fewer_bits_and_a_linear_codec_shorten_the_messages(tmp_path):
    run(tmp_path / "32")
    codec = [{"name": "random_k", "ratio": 0.5, "scaled": True}]
    program = {"rounds": 20}
    assert run(tmp_path / "16", codec=codec, privacy={"bits": 16}, program=program)["accuracy"] > 0.6
    long, short = (read_rounds(tmp_path / name)[-1]["bytes_up"] for name in ("32", "16"))
    assert short < 0.45 * long


@pytest.mark.integration
def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one(tmp_path):
    chosen = recipe()
    expected = runs.simulate(chosen, 6, tmp_path / "whole")["parameters_sha256"]

    def stop(step, measures):
        if step == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        runs.simulate(chosen, 6, tmp_path / "stopped", progress=stop)
    assert runs.resume(tmp_path / "stopped")["parameters_sha256"] == expected


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (
            {"aggregator": {"name": "median", "f": 1}},
            "median needs each worker's update, but secure aggregation reveals only",
        ),
        ({"codec": [{"name": "top_k"}]}, "reveals the sum of the encoded updates only"),
        ({"program": {"cohort": 2}}, "a sum of 2 updates would reveal them, and `min_clients` is 3"),
        ({"selection": {"name": "power_of_choice"}}, "selects clients by their losses"),
        ({"program": {"late": "buffer"}, "privacy": {"secure_aggregation": "pairwise"}}, "cancel within one round"),
        ({"privacy": {"secure_aggregation": {"name": "key_holders", "holders": 9}}}, "count of up to 6 clients"),
        ({"privacy": {"secure_aggregation": "pairwiz"}}, "unknown secure_aggregation `pairwiz`"),
    ],
)
def test_what_secure_aggregation_hides_is_refused_where_it_is_needed(changes, says):
    with pytest.raises(RecipeError, match=says):
        recipe(**changes)


def zeros():
    model = nn.Linear(3, 2)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


def patients():
    """Return a task of three patients: age, smoker, blood pressure."""
    rows = Data(torch.tensor([[61.0, 1.0, 142.0], [35.0, 0.0, 118.0], [78.0, 1.0, 160.0]]), torch.tensor([1, 0, 1]))
    return Task(zeros, functional.cross_entropy, rows, rows)


@pytest.mark.integration
@pytest.mark.parametrize("secure", [False, True])
def test_a_row_can_be_computed_from_a_readable_update_only(tmp_path, monkeypatch, secure):
    seen = []
    update = ServerModel.update

    def noted(model, replies, *arguments, **more):
        seen.extend(reply.message("protected" if secure else "update")[0].clone() for reply in replies)
        return update(model, replies, *arguments, **more)

    monkeypatch.setattr(ServerModel, "update", noted)
    whole = {
        "workers": 3,
        "task": {"name": "tests.programs.test_protected:patients"},
        "comparison": {"clients": 0},
        "program": {"name": "federated", "rounds": 1, "cohort": 3, "batch": 8, "require": {"samples": 1}},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "privacy": {"secure_aggregation": secure, "value_range": 100.0},
    }
    runs.simulate(resolve(whole, "patients", Path()), 3, tmp_path / "run")
    rows = [each.double()[:3] / each.double()[6] for each in seen]  # gradients of the weights by that of the bias
    found = [torch.allclose(row, each.double(), atol=1e-2) for row in rows for each in patients().train.x]
    assert sum(found) == (0 if secure else 3)


@pytest.mark.integration
def test_updates_out_of_range_end_the_run_with_a_hint(tmp_path):
    with pytest.raises((RunError, NotRecoverable), match=r"encodes up to 0\.001") as error:
        run(tmp_path / "run", privacy={"value_range": 0.001}, program={"patience": 5.0, "gathering": 1.0})
    assert "value_range" in str(error.value)


def test_too_few_clients_in_a_round_are_refused_with_a_hint():
    with pytest.raises(RecipeError) as error:
        recipe(program={"cohort": 2})
    assert error.value.hint == "`cohort = 3` in [program], or `min_clients = 2` in [privacy]"


def prices():
    """Return a task whose squared error is about a million."""
    data = Data(torch.ones(60, 1), torch.full((60, 1), 1000.0))
    return Task(lambda: nn.Linear(1, 1), functional.mse_loss, data, data)


@pytest.mark.integration
def test_a_loss_beyond_the_range_of_the_sum_is_reported_as_unknown(tmp_path):
    whole = WHOLE | {"task": {"name": "tests.programs.test_protected:prices"}, "partition": {"name": "iid"}}
    whole |= {"optimizer": {"name": "sgd", "lr": 1e-4}, "program": WHOLE["program"] | {"rounds": 1}}
    runs.simulate(resolve(whole, "prices", Path()), 6, tmp_path / "run")
    (line,) = read_lines(tmp_path / "run" / "metrics.jsonl")
    assert (line["train_loss"], line["loss_out_of_range"]) == (None, 4)


@pytest.mark.integration
def test_a_round_whose_sum_is_lost_is_not_logged_as_accepted(tmp_path, monkeypatch):
    recover = KeyHolders.recover

    def fail_in_round_2(protocol, uploads, words, size):
        if uploads[0].round == 1:
            raise NotRecoverable("2 of 5 key holders reply")
        return (yield from recover(protocol, uploads, words, size))

    monkeypatch.setattr(KeyHolders, "recover", fail_in_round_2)
    run(tmp_path / "run", program={"rounds": 3})
    lines = read_rounds(tmp_path / "run")
    assert [(len(line["accepted"]), "unused" in line) for line in lines] == [(4, False), (0, True), (4, False)]
    why = "the round is lost: 2 of 5 key holders reply"
    assert lines[1]["unused"] == [{"client": client, "why": why} for client in lines[1]["asked"]]


@pytest.mark.integration
def test_a_sum_whose_weights_would_round_to_nothing_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(WeightUnit, "_choose", lambda unit, selected: 2.0**30)
    program = {"name": "fed_buff", "rounds": 9, "concurrency": 5, "buffer": 3, "batch": 20}
    with pytest.raises(NotRecoverable, match="so few samples, compared with the largest client, that their mean"):
        runs.simulate(resolve(WHOLE | {"program": program}, "protected", tmp_path), 6, tmp_path / "run")
