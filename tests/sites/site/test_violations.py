"""Each way in which a recipe can break a site's rules is found, and the sentence names the rule."""

from __future__ import annotations

import hashlib

import pytest

from quorate.core.files import parse_toml
from quorate.runs.recipe.recipe import parse
from quorate.sites.disclosure import violations
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Spent

RULES = {
    "tasks": ("table",),
    "files": ("patients*.csv",),
    "never": ("name",),
    "purposes": ("readmission",),
    "epsilon_total": 10.0,
    "epsilon_year": 5.0,
}
RECIPE = """
workers = 4
[task]
name = "table"
file = "patients.csv"
target = "readmitted"
[program]
name = "federated"
rounds = 3
cohort = 4
quorum = 3
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
secure_aggregation = true
example_clip_norm = 1.0
example_noise_multiplier = 1.0
max_epsilon = 4.0
[federation]
purpose = "readmission"
"""


def broken(tmp_path, text, spent=Spent(), code=None, **rules):  # noqa: B008
    chosen = Rules(**RULES | rules)
    found = list(violations.find_text_violations(parse_toml(text), chosen, code))
    return found or list(violations.find_recipe_violations(parse(text, "recipe", tmp_path), chosen, spent))


def test_a_recipe_within_the_rules_breaks_none(tmp_path):
    assert broken(tmp_path, RECIPE) == []


@pytest.mark.parametrize(
    ("old", "new", "rule"),
    [
        ('name = "table"', 'name = "digits"', "`tasks`"),
        ('name = "table"', 'name = "own.py:task"', "`code`"),
        ('target = "readmitted"', 'target = "readmitted"\nmodel = "net.py:Net"', "`code`"),
        ('file = "patients.csv"', 'file = "staff.csv"', "`files`"),
        ('file = "patients.csv"', 'file = ["patients.csv", "staff.csv"]', "`files`"),
        ('file = "patients.csv"', 'file = "../patients.csv"', "outside the data folder"),
        ('file = "patients.csv"', 'file = "/etc/passwd"', "outside the data folder"),
        ('target = "readmitted"', 'target = "name"', "`never`"),
        ('target = "readmitted"', 'target = "Name"', "`never`"),
        ('target = "readmitted"', 'target = "readmitted"\nweights = "old.safetensors"', "parameters from a file"),
        ("secure_aggregation = true", "min_clients = 3", "`secure_aggregation`"),
        ("secure_aggregation = true", "secure_aggregation = true\nmin_clients = 2", "`min_sites = 3`"),
        ("secure_aggregation = true", 'secure_aggregation = {name = "key_holders", holders = [0]}', "`min_sites = 3`"),
        ("secure_aggregation = true", 'secure_aggregation = {name = "homomorphic", python = "sh"}', "`code`"),
        ("max_epsilon = 4.0", "", "`epsilon_total = 10`"),
        ("max_epsilon = 4.0", "max_epsilon = 11.0", "`epsilon_total = 10`"),
        ("max_epsilon = 4.0", "max_epsilon = 6.0", "`epsilon_year = 5`"),
        ('purpose = "readmission"', 'purpose = "marketing"', "`purposes`"),
        ("[optimizer]", '[attack]\nname = "sign_flip"\n[optimizer]', "[attack]"),
    ],
)
def test_a_broken_rule_is_named(tmp_path, old, new, rule):
    assert old in RECIPE
    found = broken(tmp_path, RECIPE.replace(old, new, 1))
    assert len(found) == 1 + (rule == "`epsilon_total = 10`")
    assert rule in found[0]


def test_what_was_spent_long_ago_does_not_count_for_this_year(tmp_path):
    recipe = RECIPE.replace("max_epsilon = 4.0", "max_epsilon = 8.0")
    (sentence,) = broken(tmp_path, recipe)
    assert sentence == "`epsilon_year = 5`, and the recipe's `max_epsilon` lets all trainings spend 8"
    assert broken(tmp_path, recipe, Spent(total=4.0, before=3.5)) == []


def test_own_code_runs_only_if_all_files_beside_it_are_listed(tmp_path):
    recipe = RECIPE.replace('target = "readmitted"', 'target = "readmitted"\nmodel = "net.py:Net"')
    (tmp_path / "net.py").write_text("def Net(inputs, outputs): ...")
    digest = hashlib.sha256((tmp_path / "net.py").read_bytes()).hexdigest()
    assert (
        list(violations.find_text_violations(parse_toml(recipe), Rules(**RULES | {"code": (digest,)}), tmp_path)) == []
    )
    (tmp_path / "other.py").write_text("")
    (sentence,) = violations.find_text_violations(parse_toml(recipe), Rules(**RULES | {"code": (digest,)}), tmp_path)
    assert "`other.py`" in sentence
    (sentence,) = violations.find_text_violations(parse_toml(recipe), Rules(**RULES | {"code": (digest,)}), None)
    assert "no copy" in sentence


def test_data_below_min_people_violate_the_rules(tmp_path):
    rules = Rules(**RULES | {"min_people": 50})
    assert list(violations.find_data_violations(60, None, rules)) == []
    assert list(violations.find_data_violations(60, 40, rules)) == [
        "`min_people = 50`, and this site's data have fewer people"
    ]


@pytest.mark.parametrize("written", ["Patient_ID", "patient id"])
def test_a_forbidden_column_is_recognised_however_the_rule_spells_it(tmp_path, written):
    (found,) = broken(tmp_path, RECIPE.replace('"readmitted"', '"patient_id"'), never=(written,))
    assert "`never`" in found


@pytest.mark.parametrize("text", ["Study 7: readmission", "study:readmission", "A: mild", "/ward 7", "~5 years"])
def test_purpose_and_column_names_are_not_mistaken_for_code_or_paths(tmp_path, text):
    recipe = RECIPE.replace('"readmission"', f'"{text}"').replace('"readmitted"', f'"{text}"')
    assert broken(tmp_path, recipe, purposes=(text,)) == []


def test_script_task_needs_the_code_rule(tmp_path):
    (sentence,) = broken(tmp_path, '[task]\nname = "script"\nfile = "train.py"\n', tasks=("script",))
    assert sentence.startswith("`code` allows none")


def test_a_site_may_distrust_the_servers_noise(tmp_path):
    recipe = RECIPE.replace("example_", "")
    assert broken(tmp_path, recipe) == []
    (sentence,) = broken(tmp_path, recipe, trust_server_noise=False)
    assert sentence.startswith("`trust_server_noise = false`")
    assert broken(tmp_path, recipe.replace("max_eps", 'noise = "distributed"\nmax_eps'), trust_server_noise=False) == []


def test_pretrained_models_are_limited_before_any_is_loaded(tmp_path):
    recipe = RECIPE.replace('name = "table"', 'name = "text"\nmodel = "someone/anything"')
    assert broken(tmp_path, recipe, tasks=("text",), models=("someone/*",)) == []
    assert broken(tmp_path, recipe, tasks=("text",), models=()) == ["`models` does not allow `someone/anything`"]


def test_a_task_that_reads_folders_names_no_columns(tmp_path):
    recipe = RECIPE.replace(
        'name = "table"\nfile = "patients.csv"\ntarget = "readmitted"', 'name = "text"\nfolder = "a/b"'
    )
    assert broken(tmp_path, recipe, tasks=("text",), files=("a",), columns=("age",), never=("label",)) == []
