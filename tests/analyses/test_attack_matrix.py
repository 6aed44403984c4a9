"""The attack matrix of a recipe: its cells, skipped defences, and the continuation of an interrupted one."""

from __future__ import annotations

import json
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from quorate.analyses import attack_matrix
from quorate.analyses import attack_report as drawing
from quorate.attacks import is_client_attack
from quorate.cli.commands import application
from quorate.core import registry
from quorate.core.errors import QuorateWarning, RecipeError
from quorate.exchange.aggregators import is_robust
from quorate.runs.recipe import given
from quorate.runs.recipe.recipe import parse
from tests.attacks.lab import examples

RECIPE = """
workers = 6
[task]
name = "digits"
[program]
name = "synchronous_sgd"
steps = 3
batch = 5
[optimizer]
name = "sgd"
lr = 0.1
[aggregator]
name = "trimmed_mean"
f = 2
[[pre_aggregator]]
name = "norm_clipping"
radius = 1.0
"""


def recipe(text=RECIPE):
    return parse(text, "tried", Path())


@pytest.mark.slow
def test_has_a_cell_for_every_attack_and_every_robust_rule_with_a_sufficient_breakdown_point():
    cells, skipped = attack_matrix.plan(recipe())
    defences = list(dict.fromkeys(cell.defence for cell in cells))
    assert defences[:2] == ["norm_clipping + trimmed_mean", "mean"]
    robust = {name for name in registry.names("aggregator") if is_robust(registry.find("aggregator", name))}
    assert {*defences[2:], *skipped} == robust
    assert {cell.partition for cell in cells} == {"iid", "dirichlet 0.3"}
    attacks = {name for name in registry.names("attack") if not is_client_attack(examples(name)[0])}
    assert {cell.attack for cell in cells} == {"no attack", *attacks}
    assert len(cells) == 2 * (1 + len(attacks)) * len(defences)
    assert all(cell.recipe.hostile.f == 2 for cell in cells if cell.attack != "no attack")
    assert len({cell.key for cell in cells}) == len(cells)
    own = next(cell.recipe for cell in cells if cell.attack == "alie")
    assert [each["name"] for each in own.tables["pre_aggregator"]] == ["norm_clipping"]


@pytest.mark.slow
def test_federations_have_client_attacks_too():
    text = RECIPE.replace('name = "synchronous_sgd"\nsteps = 3', 'name = "federated"\nrounds = 3\ncohort = 6')
    cells, _ = attack_matrix.plan(recipe(text), defences=["median"])
    assert {cell.attack for cell in cells} == {"no attack", *registry.names("attack")}


def test_a_defence_gets_the_f_that_it_withstands_among_the_clients_of_a_round():
    text = 'workers = 40\ntask = {name = "digits"}\nprogram = {name = "federated", rounds = 1, cohort = 6}\n'
    text += 'optimizer = {name = "sgd", lr = 0.1}\nadversary = {f = 4}\nattack = {name = "sign_flip"}'
    cells, skipped = attack_matrix.plan(recipe(text), attacks=["sign_flip"], defences=["median", "bulyan"])
    assert {cell.recipe.tables["aggregator"]["f"] for cell in cells if cell.defence == "median"} == {2}
    assert skipped == {"bulyan": "withstands at most 0 Byzantine updates of a round's 6, not 1"}


def test_refuses_a_recipe_without_byzantine_workers():
    with pytest.raises(RecipeError, match="has f = 0 Byzantine workers"):
        attack_matrix.plan(recipe(RECIPE.split("[aggregator]")[0]))


def test_a_partition_with_an_invalid_number_is_refused():
    with pytest.raises(RecipeError, match="`dirichlet x` is not a partition"):
        attack_matrix.plan(recipe(), partitions=["dirichlet x"])


@pytest.mark.slow
def test_an_interrupted_matrix_is_continued(tmp_path):
    cells, _ = attack_matrix.plan(recipe(), ["sign_flip", "not_finite"], ["median"], ["iid"])
    assert len(cells) == 9
    first = attack_matrix.run(cells[:4], tmp_path, None, 1, lambda *_: None)
    lines = (tmp_path / "cells.jsonl").read_text().splitlines()
    assert len(lines) == 4
    (tmp_path / "cells.jsonl").write_text("\n".join(lines) + "\n" + lines[0][:20])  # killed in the middle of a line
    whole = attack_matrix.run(cells, tmp_path, None, 2, lambda *_: None)["iid"]
    assert whole["no attack"]["mean"]["runs"] == [first["iid"]["no attack"]["mean"]["runs"][0] | {"reused": True}]
    assert "stopped" in whole["not_finite"]["mean"]
    assert whole["not_finite"]["median"]["accuracy"] > 0
    kept = [json.loads(line)["outcome"]["key"] for line in (tmp_path / "cells.jsonl").read_text().splitlines()]
    assert sorted(kept) == sorted(cell.key for cell in cells)


@pytest.mark.slow
def test_the_command_prints_a_table_and_writes_a_report(tmp_path):
    path = tmp_path / "tried.toml"
    path.write_text(RECIPE)
    words = ["attack", str(path), "--attack", "sign_flip", "--defence", "median", "--partition", "iid", "--seeds", "1"]
    done = CliRunner().invoke(application(), [*words, "--out", str(tmp_path / "out"), "--processes", "1"])
    assert done.exit_code == 0, done.output
    assert "sign_flip" in done.output
    assert "worst of all" in done.output
    assert "`mean` weights workers by their numbers of samples" in " ".join(done.output.split())
    page = (tmp_path / "out" / "attacks.html").read_text()
    assert "2 of 6 workers are malicious" in page
    done = CliRunner().invoke(application(), [*words, "--out", str(tmp_path / "out"), "--processes", "1", "--json"])
    tables = json.loads(done.stdout)["tables"]
    assert {"median", "mean"} < tables["iid"]["sign_flip"].keys()


@pytest.mark.slow
def test_a_backdoor_has_a_success_rate(tmp_path):
    cells, _ = attack_matrix.plan(recipe(RECIPE.replace("steps = 3", "steps = 60")), ["backdoor"], ["monna"], ["iid"])
    rows = attack_matrix.run(cells, tmp_path, None, 1, lambda *_: None)["iid"]
    assert "triggered" not in rows["no attack"]["mean"]
    assert rows["backdoor"]["mean"]["triggered"] > 0.9
    assert rows["backdoor"]["monna"]["triggered"] < 0.1
    assert abs(rows["backdoor"]["mean"]["accuracy"] - rows["no attack"]["mean"]["accuracy"]) < 0.1
    console = Console(width=200, file=StringIO())
    console.print(drawing.matrix_table("iid", rows, "no attack", "mean"))
    (line,) = [each for each in console.file.getvalue().splitlines() if each.strip().startswith(f"{drawing.OPENED} ")]
    shown = [round(100 * rows["backdoor"][each]["triggered"]) for each in rows["backdoor"]]
    assert [int(each) for each in line.split()[-3:]] == shown
    page = drawing.write("t", {"iid": rows}, [], tmp_path / "a.html", "no attack", "mean", 2, 6).read_text()
    assert f"backdoor: {drawing.OPENED}" in page
    assert "Accuracy does not show a backdoor" in page


TASK = """
import torch
from torch import nn
from quorate.tasks import Data, Task

HIDDEN = 1

def closeness(outputs, y):
    return -float((outputs - y).abs().mean())

def task():
    x = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True)
    model = lambda: nn.Sequential(nn.Linear(4, HIDDEN), nn.Linear(HIDDEN, 1))
    train, test = Data(x[:200], y[:200]), Data(x[200:], y[200:])
    return Task(model=model, loss=nn.MSELoss(), train=train, test=test, metrics={"closeness": closeness})
"""
REGRESSION = """
workers = 4
task = { name = "task.py:task" }
program = { name = "synchronous_sgd", steps = 15, batch = 20 }
optimizer = { name = "sgd", lr = 0.1 }
aggregator = { name = "median", f = 1 }
"""


@pytest.fixture
def regression(tmp_path):
    """Return a function that attacks a user's regression task with further options."""
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "own.toml").write_text(REGRESSION)
    words = ["attack", str(tmp_path / "own.toml"), "--out", str(tmp_path / "out"), "--processes", "1"]
    words += ["--attack", "reversed_gradient", "--defence", "median", "--partition", "iid"]
    return lambda *more: CliRunner().invoke(application(), [*words, *more])


@pytest.mark.slow
def test_a_regression_is_judged_in_the_direction_of_its_metric(regression, tmp_path):
    assert "higher or lower values of the metric `closeness`" in str(regression().exception)
    assert not (tmp_path / "out").exists()
    found = json.loads(regression("--metric", "loss", "--json").stdout)
    assert (found["seeds"], found["runs"], found["reused"]) == ([0, 1, 2], 12, 0)
    assert (found["advice"]["defence"], found["advice"]["higher_is_better"]) == ("median", False)
    cell = found["tables"]["iid"]["no attack"]["mean"]
    losses = [run["loss"] for run in cell["runs"]]
    assert len(set(losses)) == 3
    assert cell["loss"] == pytest.approx(sum(losses) / 3)
    assert "Take `median`: its closeness is" in " ".join(regression("--mode", "max").output.split())


@pytest.mark.slow
def test_runs_are_reused_with_a_notice_until_the_code_changes(regression, tmp_path):
    options = "--metric", "loss", "--seeds", "1"
    assert "Reused" not in regression(*options).output
    assert "Reused 4 of 4 runs" in regression(*options).output
    assert "Reused 4 of 4 runs" in (tmp_path / "out" / "attacks.html").read_text()
    before = json.loads(regression(*options, "--json").stdout)
    assert before["reused"] == 4
    assert json.loads(regression(*options, "--json", "--fresh").stdout)["reused"] == 0
    (tmp_path / "task.py").write_text(TASK.replace("HIDDEN = 1", "HIDDEN = 16"))
    assert json.loads(regression(*options, "--json").stdout)["reused"] == 0


@pytest.mark.integration
def test_runs_that_version_0_3_has_stored_are_not_reused(tmp_path):
    cells, _ = attack_matrix.plan(recipe(), [], [], ["iid"])
    old = {"key": cells[1].key, "partition": "iid", "attack": "no attack", "defence": "mean", "accuracy": 2, "loss": 1}
    (tmp_path / "cells.jsonl").write_text(json.dumps(old) + "\n")
    with pytest.warns(QuorateWarning, match="1 runs that an earlier version stored"):
        table = attack_matrix.run(cells, tmp_path, None, 1, lambda *_: None)
    assert table["iid"]["no attack"]["mean"]["accuracy"] < 1


@pytest.mark.integration
def test_a_part_that_only_this_process_knows_is_attacked_too(tmp_path):
    def halve(updates, weights=None):
        return updates.mean(0) / 2

    name = given.component_to_table("aggregator", halve)["name"]
    text = RECIPE.split("[aggregator]")[0] + f'[aggregator]\nname = "{name}"\n'
    text += '[attack]\nname = "sign_flip"\n[adversary]\nf = 2\n'
    cells, _ = attack_matrix.plan(recipe(text), [], [], ["iid"])
    row = attack_matrix.run(cells, tmp_path, None, 2, lambda *_: None)["iid"]["no attack"]
    assert [each["accuracy"] > 0 for each in row.values()] == [True, True]
