"""The attack matrix of a recipe: its cells, skipped defences, and the continuation of an interrupted one."""

from __future__ import annotations

import json
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from quorate.attacks import is_client_attack
from quorate.cli.commands import app
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators import is_robust
from quorate.runs.recipe import given
from quorate.runs.recipe.recipe import parse
from quorate.studies import attack_matrix
from quorate.studies import attack_report as drawing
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


def test_federations_have_client_attacks_too():
    text = RECIPE.replace('name = "synchronous_sgd"\nsteps = 3', 'name = "federated"\nrounds = 3\ncohort = 6')
    cells, _ = attack_matrix.plan(recipe(text), defences=["median"])
    assert {cell.attack for cell in cells} == {"no attack", *registry.names("attack")}


def test_refuses_a_recipe_without_byzantine_workers():
    with pytest.raises(RecipeError, match="has f = 0 Byzantine workers"):
        attack_matrix.plan(recipe(RECIPE.split("[aggregator]")[0]))


def test_a_partition_with_an_invalid_number_is_refused():
    with pytest.raises(RecipeError, match="`dirichlet x` is not a partition"):
        attack_matrix.plan(recipe(), partitions=["dirichlet x"])


def test_an_interrupted_matrix_is_continued(tmp_path):
    cells, _ = attack_matrix.plan(recipe(), ["sign_flip", "not_finite"], ["median"], ["iid"])
    assert len(cells) == 9
    first = attack_matrix.run(cells[:4], tmp_path, None, 1, lambda *_: None)
    lines = (tmp_path / "cells.jsonl").read_text().splitlines()
    assert len(lines) == 4
    (tmp_path / "cells.jsonl").write_text("\n".join(lines) + "\n" + lines[0][:20])  # killed in the middle of a line
    whole = attack_matrix.run(cells, tmp_path, None, 2, lambda *_: None)["iid"]
    assert whole["no attack"]["mean"] == first["iid"]["no attack"]["mean"]
    assert "stopped" in whole["not_finite"]["mean"]
    assert drawing.value_of(whole["not_finite"]["median"]) > 0
    kept = [json.loads(line)["key"] for line in (tmp_path / "cells.jsonl").read_text().splitlines()]
    assert sorted(kept) == sorted(cell.key for cell in cells)


def test_the_command_prints_a_table_and_writes_a_report(tmp_path):
    path = tmp_path / "tried.toml"
    path.write_text(RECIPE)
    words = ["attack", str(path), "--attack", "sign_flip", "--defence", "median", "--partition", "iid"]
    done = CliRunner().invoke(app, [*words, "--out", str(tmp_path / "out"), "--processes", "1"])
    assert done.exit_code == 0, done.output
    assert "sign_flip" in done.output
    assert "worst of all" in done.output
    assert "`mean` weights workers by their numbers of samples" in " ".join(done.output.split())
    page = (tmp_path / "out" / "attacks.html").read_text()
    assert "2 of 6 workers are malicious" in page
    done = CliRunner().invoke(app, [*words, "--out", str(tmp_path / "out"), "--processes", "1", "--json"])
    tables = json.loads(done.stdout)["tables"]
    assert {"median", "mean"} < tables["iid"]["sign_flip"].keys()


def test_a_backdoor_has_a_success_rate(tmp_path):
    cells, _ = attack_matrix.plan(recipe(RECIPE.replace("steps = 3", "steps = 60")), ["backdoor"], ["monna"], ["iid"])
    rows = attack_matrix.run(cells, tmp_path, None, 1, lambda *_: None)["iid"]
    assert "triggered" not in rows["no attack"]["mean"]
    assert rows["backdoor"]["mean"]["triggered"] > 0.9
    assert rows["backdoor"]["monna"]["triggered"] < 0.1
    assert abs(rows["backdoor"]["mean"]["accuracy"] - rows["no attack"]["mean"]["accuracy"]) < 0.1
    console = Console(width=200, file=StringIO())
    console.print(drawing.table("iid", rows, "no attack", "mean"))
    (line,) = [each for each in console.file.getvalue().splitlines() if each.strip().startswith(f"{drawing.OPENED} ")]
    shown = [round(100 * rows["backdoor"][each]["triggered"]) for each in rows["backdoor"]]
    assert [int(each) for each in line.split()[-3:]] == shown
    page = drawing.write("t", {"iid": rows}, [], tmp_path / "a.html", "no attack", "mean", 2, 6).read_text()
    assert f"backdoor: {drawing.OPENED}" in page
    assert "Accuracy does not show a backdoor" in page


def test_the_worst_attack_is_the_one_with_the_lowest_accuracy():
    rows = {
        "no attack": {"a": {"accuracy": 0.9}},
        "x": {"a": {"accuracy": 0.5}, "b": {"failed": "why"}},
        "y": {"a": {"accuracy": 0.0, "stopped": "nan"}, "b": {"accuracy": 0.7}},
    }
    assert drawing.worst(rows, "a", "no attack") == ("y", 0.0)
    assert drawing.worst(rows, "b", "no attack") == ("y", 0.7)
    assert drawing.worst(rows, "c", "no attack") is None


def test_the_advice_names_the_defence_with_the_best_worst_case_and_its_cost():
    rows = {
        "no attack": {"mean": {"accuracy": 0.95}, "krum": {"accuracy": 0.92}, "median": {"accuracy": 0.94}},
        "x": {"mean": {"accuracy": 0.1}, "krum": {"accuracy": 0.9}, "median": {"accuracy": 0.91}},
        "backdoor": {
            "mean": {"accuracy": 0.95},
            "krum": {"accuracy": 0.9},
            "median": {"accuracy": 0.9, "triggered": 0.8},
        },
    }
    found = drawing.advice({"iid": rows}, "no attack", "mean")
    assert found["sentence"] == (
        "Take `krum`: it keeps an accuracy of at least 90 %, under `backdoor`; plain averaging falls to 10 %, under"
        " `x`. Without an attack, it costs 3.0 points of accuracy."
    )
    assert (found["defence"], found["worst"], round(found["cost"], 3)) == ("krum", 0.9, 0.03)


def test_the_advice_says_if_no_defence_withstands_or_none_is_needed():
    free = {"mean": {"accuracy": 0.9}, "krum": {"accuracy": 0.9}}
    broken = {"no attack": free, "x": {"mean": {"accuracy": 0.1}, "krum": {"accuracy": 0.2}}}
    assert drawing.advice({"iid": broken}, "no attack", "mean")["sentence"].startswith(
        "No defence withstands all attacks: the best one, `krum`, falls to 20 %, under `x`"
    )
    harmless = {"no attack": free, "x": {"mean": {"accuracy": 0.9}, "krum": {"accuracy": 0.8}}}
    assert drawing.advice({"iid": harmless}, "no attack", "mean")["sentence"].startswith("Plain averaging is enough")


def test_a_part_that_only_this_process_knows_is_attacked_too(tmp_path):
    def halve(updates, weights=None):
        return updates.mean(0) / 2

    name = given.table_of("aggregator", halve)["name"]
    text = RECIPE.split("[aggregator]")[0] + f'[aggregator]\nname = "{name}"\n'
    text += '[attack]\nname = "sign_flip"\n[adversary]\nf = 2\n'
    cells, _ = attack_matrix.plan(recipe(text), [], [], ["iid"])
    row = attack_matrix.run(cells, tmp_path, None, 2, lambda *_: None)["iid"]["no attack"]
    assert [each["accuracy"] > 0 for each in row.values()] == [True, True]
