"""All sites of a run read and split their tables by the run's rules."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from quorate.core.release_rules import RULES_OF_0_3, RULES_OF_0_4, RULES_OF_0_9, ReleaseRules
from quorate.runs import run_folder
from quorate.runs.federation.agreement import fingerprints
from quorate.runs.federation.client import run_client
from quorate.runs.federation.run_rules import RELOADING, read_columns
from quorate.runs.recipe.recipe import resolve
from tests.engines.federation_lab import create_identities, lab, run
from tests.runs.federation.relay_lab import relay_lab

GRADE = {"name": "grade", "kind": "number", "center": 6.0, "scale": 2.0}
PAIN = {"name": "pain", "kind": "category", "categories": ["Mild", "Severe"]}
SICK = {"name": "sick", "kind": "category", "categories": ["no", "yes"]}


def make_recipe(folder, unknown="no", **task):
    """Write a table that versions 0.3 and 0.4 read differently, and return a recipe of one site."""
    lines = ["grade,pain,sick"]
    for row in range(60):
        lines.append(f"{4 + row % 5}th,{('None', 'Mild', 'Severe')[row % 3]},{('no', 'yes', 'yes', unknown)[row % 4]}")
    (folder / "t.csv").write_text("\n".join(lines))
    whole = {
        "workers": 1,
        "task": {"name": "table", "file": "t.csv", "target": "sick", "l2": 0.0, **task},
        "program": {"name": "federated", "rounds": 1, "held_out": 0.4},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    return resolve(whole, "sites", folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "features", "settings"),
    [
        pytest.param(RULES_OF_0_3, [GRADE, PAIN, SICK], {}, id="agreed columns"),
        pytest.param(RULES_OF_0_3, [PAIN, SICK], {"unknown": "NA"}, id="target that is refused today"),
        pytest.param(RULES_OF_0_3, [GRADE, SICK], {"features": [GRADE, SICK]}, id="unreadable today"),
        pytest.param(RULES_OF_0_3, [PAIN, SICK], {"features": [PAIN, SICK]}, id="other values today"),
        pytest.param(RULES_OF_0_4, [PAIN, SICK], {"features": [PAIN, SICK], "test": 0.2}, id="other split today"),
        pytest.param(RULES_OF_0_9, [PAIN, SICK], {"features": [PAIN, SICK]}, id="latest release"),
    ],
)
def test_a_site_and_its_model_follow_the_rules_of_the_servers_run(tmp_path, rules, features, settings):
    recipe = make_recipe(tmp_path, **settings)
    of_server = replace(recipe.with_task({"features": features}), run_rules=rules)

    async def main():
        async with lab(tmp_path, of_server, create_identities(tmp_path, 1)) as it:
            await run_client(it.identity(0), recipe, tmp_path / "home", data=tmp_path, give_up=15, log=it.log.append)
            return it.log

    assert not [line for line in run(main) if "rejected" in line]
    (model,) = tmp_path.glob("home/*/model")
    assert run_folder.read_run_recipe(model).rules == rules


@pytest.mark.integration
@pytest.mark.parametrize(("version", "missing"), [(None, 20), ("0.4.0.dev0", 0)])
def test_preprocessing_of_0_3_reads_none_as_missing_except_in_runs_of_0_4(tmp_path, version, missing):
    recipe = make_recipe(tmp_path, preprocessing="0.3")
    if version:
        recipe = run_folder.with_original_loading(recipe, tmp_path, {"quorate": version, "splits": "stratified"})
    columns, _ = read_columns(recipe, tmp_path)
    assert columns["pain"].values.null_count() == missing


def test_a_run_of_a_later_version_has_no_old_rules():
    for version in ("0.5.0.dev0", "0.10.0", "1.0.0"):
        assert ReleaseRules.from_facts({"quorate": version, "splits": "stratified"}) == ReleaseRules(
            before_0_6=version.startswith("0.5."),
            before_0_8=version.startswith("0.5."),
            before_0_10=version.startswith("0.5."),
        )


@pytest.mark.integration
def test_a_stated_test_share_differs_from_the_default_only_if_held_out_would_replace_it(tmp_path):
    stated, default = make_recipe(tmp_path, test=0.2), make_recipe(tmp_path)
    assert fingerprints(stated) != fingerprints(default)
    assert fingerprints(replace(stated, run_rules=RULES_OF_0_4)) == fingerprints(
        replace(default, run_rules=RULES_OF_0_4)
    )


@pytest.mark.slow
def test_ranks_without_rounds_follow_the_rules_of_the_servers_run(tmp_path):
    tables = {"workers": 2, "task": {"name": "digits"}, "program": {"name": "synchronous_sgd", "steps": 2, "batch": 8}}
    recipe = resolve(tables | {"optimizer": {"name": "sgd", "lr": 0.1}}, "ranks", tmp_path)

    async def main():
        async with relay_lab(tmp_path, replace(recipe, run_rules=RULES_OF_0_9), create_identities(tmp_path, 2)) as it:
            await asyncio.gather(it.join(0, recipe), it.join(1, recipe), it.running)
            return it.log

    assert run(main).count(RELOADING) == 2
    assert [run_folder.read(each.parent)["rules"] for each in tmp_path.glob("home-*/*/run.json")] == [
        ["before_0_10"]
    ] * 2
