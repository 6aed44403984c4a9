"""The schema is judged by the package jsonschema, and compared with what Quorate itself accepts."""

import json
import re
import tomllib
from pathlib import Path

import pytest

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import SETTINGS, resolve
from quorate.runs.recipe.schema import PARTS
from tests.commands import call
from tests.docs.pages import list_written_pages

pytestmark = pytest.mark.integration
ROOT = Path(__file__).parents[3]
BASE = {"program": {"name": "synchronous_sgd", "steps": 1}, "optimizer": {"name": "sgd", "lr": 0.1}}
FEDERATED = 'program = {name = "federated", rounds = 1}\n'


@pytest.fixture(scope="module")
def validator(tmp_path_factory):
    from jsonschema import Draft7Validator

    path = tmp_path_factory.mktemp("schema") / "recipe.schema.json"
    with pytest.MonkeyPatch.context() as monkeypatch:
        assert call(monkeypatch, "schema", "--out", path) == 0
    return Draft7Validator(json.loads(path.read_text()))


def list_errors(validator, tables):
    return [f"{error.json_path}: {error.message[:200]}" for error in validator.iter_errors(tables)]


def test_the_schema_is_valid_and_has_all_tables_and_components(validator):
    schema = validator.schema
    validator.check_schema(schema)
    assert set(schema["properties"]) >= {*PARTS, *SETTINGS}
    for kind in set(PARTS) & set(registry.KINDS):
        names = schema["definitions"][registry.KINDS[kind]]["properties"]["name"]["anyOf"]
        assert {each["const"] for each in names if each.get("description") and "const" in each} >= set(
            registry.in_recipes(kind)
        )
    assert schema["properties"]["record"]["properties"]["metrics"] == {
        "type": "integer",
        "minimum": 1,
        "default": 10,
        "description": "steps between two lines of `metrics.jsonl`.",
    }


def test_ready_recipes_and_those_of_examples_and_the_manual_are_valid(validator):
    texts = [(path, path.read_text()) for folder in ("recipes", "examples") for path in (ROOT / folder).rglob("*.toml")]
    for path in [ROOT / "README.md", *list_written_pages()]:
        texts += [(path, block) for block in re.findall(r"```toml\n(.*?)```", path.read_text(), re.DOTALL)]
    recipes = [(path, tables) for path, text in texts if "program" in (tables := tomllib.loads(text))]
    assert len(recipes) > 60
    assert [(str(path), error) for path, tables in recipes for error in list_errors(validator, tables)] == []


@pytest.mark.parametrize(
    "text",
    [
        'program = {name = "local_sgd", epochs = 2}',
        'optimizer = {name = "AdamW", betas = [0.9, 0.99], clip_norm = 1}',
        'learning_rate = [{name = "constant"}, {name = "constant"}]',
        'partition = {name = "iid", seed = 3}',
        'task = {name = "digits", skip = true, validation = 0.2}',
        'cluster = {latency = "1,5 ms", uplink = 1e6}',
        "simulator = {check_aliasing = true}",
        'attack = {name = "sign_flip"}\nadversary = {knowledge = "own"}',
        'unfreeze = {"a.b" = 5, c.d = 7}',
        FEDERATED + "privacy = {secure_aggregation = true}",
    ],
)
def test_what_quorate_accepts_is_valid_also_with_all_defaults(validator, text):
    tables = BASE | tomllib.loads(text)
    stored = tomllib.loads(resolve(tables, "r", ROOT).to_toml())
    assert list_errors(validator, tables) == list_errors(validator, stored) == []


@pytest.mark.parametrize(
    "text",
    [
        "wokers = 2",
        'seed = "1"',
        'program = {name = "local_sdg", steps = 1}',
        'program = {name = "local_sgd", steps = 1, bacth = 2}',
        'program = {name = "local_sgd", steps = "1"}',
        'program = {name = "local_sgd", steps = 1, period = 2}',
        'optimizer = {name = "adamm"}',
        'optimizer = {name = "Adam", momentum = 0.9}',
        'optimizer = {name = "adam", betas = [0.9]}',
        'optimizer = {name = "sgd", lr = "0.1"}',
        'codec = {name = "top_k"}',
        'codec = [{name = "topk"}]',
        'task = {name = "digits", data = "here"}',
        "partition = {}",
        "record = {metric = 1}",
        "record = {metrics = 0}",
        'simulator = {batching = "exakt"}',
        'cluster = {latency = "fast"}',
        "cluster = {latency = -1}",
        'cluster = {node = [{ranks = [0], latenzy = "1 ms"}]}',
        FEDERATED + 'privacy = {secure_aggregation = "homomorfic"}',
    ],
)
def test_mistakes_that_quorate_refuses_are_marked(validator, text):
    tables = BASE | tomllib.loads(text)
    assert list_errors(validator, tables)
    with pytest.raises(RecipeError):
        resolve(tables, "r", ROOT)


def test_an_earlier_schema_is_replaced_but_no_recipe(validator, monkeypatch, tmp_path):
    monkeypatch.setattr("quorate.runs.recipe.json_schema.recipe_schema", lambda log: validator.schema)
    (tmp_path / "recipe.toml").write_text("seed = 1")
    names = ["recipe.schema.json", "recipe.schema.json", "recipe.toml"]
    assert [call(monkeypatch, "schema", "--out", tmp_path / name) for name in names] == [0, 0, 1]


def test_infinity_is_valid_as_taplo_reads_it(validator):
    assert list_errors(validator, BASE | {"program": {"name": "parameter_server", "steps": 1, "staleness": None}}) == []


@pytest.mark.parametrize("kind", ["task", "program", "optimizer", "aggregator", "codec"])
def test_own_components_may_have_any_settings(validator, kind):
    table = {"name": "mine/file.py:part", "anything": [1], "steps": "many", "lr": "auto"}
    assert list_errors(validator, BASE | {kind: [table] if kind == "codec" else table}) == []
