"""All sites of a run read and split their tables by the run's rules, or are refused with the cause."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core._release_rules import RULES_OF_0_3, RULES_OF_0_4, ReleaseRules
from quorate.engines.grpc._table_reading import complete_facts, find_reading_problem, infer_reading_problem
from quorate.engines.grpc.protocol import CLASSES
from quorate.runs import run_folder
from quorate.runs.federation._run_rules import describe_expected_reading, describe_reading, infer_rules, read_columns
from quorate.runs.federation.agreement import fingerprints
from quorate.runs.federation.client import run_client
from quorate.runs.federation.common_task import make_counting_recipe
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.columns.encoding import Feature
from tests.engines.federation_lab import create_identities, lab, run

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
    ],
)
def test_a_site_and_its_model_follow_the_rules_of_the_servers_run(tmp_path, rules, features, settings):
    recipe = make_recipe(tmp_path, **settings)
    of_server = replace(recipe.with_task({"features": features}), run_rules=rules)

    async def main():
        async with lab(tmp_path, of_server, create_identities(tmp_path, 1)) as it:
            await run_client(it.identity(0), recipe, tmp_path / "home", data=tmp_path, give_up=15, log=it.log.append)

    run(main)
    (model,) = tmp_path.glob("home/*/model")
    assert run_folder.read_run_recipe(model).rules == rules


@pytest.mark.parametrize("preprocessing", ["auto", "0.3"])
@pytest.mark.parametrize(("facts", "fits"), [({}, "0.3"), ({"statistics": 1.0}, "auto")], ids=["0.3", "0.4"])
def test_an_earlier_site_is_refused_unless_it_reads_like_the_run(tmp_path, preprocessing, facts, fits):
    of_server = describe_reading(make_recipe(tmp_path, preprocessing=preprocessing))
    problem = find_reading_problem(complete_facts(facts), of_server)
    assert (problem is None) == (preprocessing == fits)


@pytest.mark.integration
@pytest.mark.parametrize(("version", "missing"), [(None, 20), ("0.4.0.dev0", 0)])
def test_preprocessing_of_0_3_reads_none_as_missing_except_in_runs_of_0_4(tmp_path, version, missing):
    recipe = make_recipe(tmp_path, preprocessing="0.3")
    if version:
        recipe = run_folder.with_original_loading(recipe, tmp_path, {"quorate": version, "splits": "stratified"})
    columns, _ = read_columns(recipe, tmp_path)
    assert columns["pain"].values.null_count() == missing


@pytest.mark.integration
@pytest.mark.parametrize(
    ("feature", "rules", "warnings"), [(GRADE, RULES_OF_0_3, 0), (PAIN, RULES_OF_0_4, 1), (SICK, RULES_OF_0_4, 0)]
)
def test_rules_of_an_earlier_server_are_inferred_or_a_warning_is_logged(tmp_path, feature, rules, warnings):
    recipe = make_recipe(tmp_path)
    columns, _ = read_columns(recipe, tmp_path)
    log = []
    assert infer_rules(recipe, tmp_path, columns, [Feature(**feature)], log.append) == rules
    assert len(log) == warnings


@pytest.mark.integration
def test_fingerprints_differ_from_those_of_0_4_only_if_the_test_share_does(tmp_path):
    stated = make_recipe(tmp_path, test=0.2)
    of_0_4 = fingerprints(replace(stated, run_rules=RULES_OF_0_4))
    assert fingerprints(make_recipe(tmp_path)) == of_0_4
    assert fingerprints(stated) != of_0_4


def test_counting_with_preprocessing_of_0_3_has_the_fingerprints_of_a_site_without_the_setting(tmp_path):
    counting = make_counting_recipe(make_recipe(tmp_path, preprocessing="0.3"), [SICK])
    assert counting.rules.old_reading
    assert fingerprints(counting) == fingerprints(make_counting_recipe(make_recipe(tmp_path), [SICK]))


def test_a_run_of_a_later_version_has_no_old_rules():
    for version in ("0.5.0.dev0", "0.10.0", "1.0.0"):
        assert ReleaseRules.from_facts({"quorate": version, "splits": "stratified"}) == ReleaseRules(
            before_0_6=version.startswith("0.5."), before_0_8=version.startswith("0.5.")
        )


@pytest.mark.parametrize(
    ("settings", "rules", "is_accepted"),
    [
        ({}, None, False),
        ({"preprocessing": "0.3"}, None, False),
        ({"predictors": ["pain"]}, None, True),
        ({"model": "linear"}, None, True),
        ({"predictors": ["pain"], "preprocessing": "0.3"}, None, False),
        ({}, RULES_OF_0_3, True),
        ({}, RULES_OF_0_4, True),
    ],
)
def test_a_site_that_reports_no_reading_is_refused_unless_the_run_implies_it(tmp_path, settings, rules, is_accepted):
    recipe = replace(make_recipe(tmp_path, **settings), run_rules=rules)
    of_server = describe_expected_reading(recipe)
    assert (infer_reading_problem({}, of_server) is None) == is_accepted
    assert infer_reading_problem(describe_reading(recipe), of_server) is None


@pytest.mark.parametrize("preprocessing", ["auto", "0.3"])
@pytest.mark.parametrize(("facts", "fits"), [({}, "0.3"), ({CLASSES: 7.0}, "auto")], ids=["0.3", "0.4"])
def test_reported_classes_tell_the_version_in_a_program_without_rounds(tmp_path, preprocessing, facts, fits):
    of_server = describe_expected_reading(make_recipe(tmp_path, preprocessing=preprocessing)) | {CLASSES: 7.0}
    assert (infer_reading_problem(facts, of_server) is None) == (preprocessing == fits)
