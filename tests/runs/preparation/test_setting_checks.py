"""A run uses each setting, refuses it, or says why it has no effect; also with a user's program."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
from pydantic import create_model

from quorate.core.errors import RecipeError
from quorate.core.settings import TrainingSettings
from quorate.runs import preparation
from quorate.runs.engines import create_engine
from quorate.runs.preparation import component_trial
from quorate.runs.preparation.setting_checks import refuse_unused
from quorate.runs.recipe.recipe import SETTINGS
from quorate.runs.recipe.run_parts import RunOutline
from quorate.runs.recipe.schema import OF_PROGRAM, PARTS
from quorate.runs.recipe.used_settings import find_unused
from quorate.runs.run import resume, simulate
from quorate.runs.run_folder import read_run_recipe
from tests.commands import stop_at
from tests.conformance.recipes.drawing import PROGRAMS, build_recipe, make_plain_tables
from tests.runs.check_lines import summary

MEDIAN = {"aggregator": {"name": "median", "f": 1}}
ATTACK = {"attack": {"name": "sign_flip"}}
ALONE = {"adversary.knowledge": "own"}
CODEC = {"codec": [{"name": "int8"}]}
TREE = {"collective": {"name": "tree"}}
OWN_PROGRAM = """
import torch

from quorate.core.prng import StepContext


async def train(node, training, exchange, *, steps: int, way: str, first: int = 0):
    initial = training.initial()
    start, shared, own = node.restore({"parameters": initial}, {"codec": exchange.init(initial)})
    parameters, state = shared["parameters"], own.get("codec", {})
    for step in range(start, steps):
        loss, gradient = await node.compute(training.gradient, parameters, training.batch(node.rank, step, 8))
        at = StepContext(step, node.rank, node.size, training.rand)
        if way == "encodes":
            message, state = exchange.encode(gradient.clone(), state, at)
            gradient = exchange.decode(message, gradient, at).clone()
        if way == "calls" and step >= first:
            gradient, state = await exchange(node, gradient, state, at)
        elif way == "takes the rule":
            messages = await node.all_gather((gradient,))
            gradient = exchange.aggregator(torch.stack([each for (each,) in messages]), None)
        else:
            gradient = await node.all_reduce(gradient, 1 / node.size)
        parameters = parameters - 0.1 * gradient
        node.commit(step + 1, loss, {"parameters": parameters}, {"codec": state})
    return parameters
"""


def list_notes(recipe, engine="simulator"):
    """Prepare a run, and return its notes on settings without an effect."""
    notes = []
    create_engine(engine).prepare(recipe, recipe.workers, None, notes.append)
    return [note for note in notes if "no effect" in note]


def build_own_recipe(folder, way, settings):
    (folder / "own.py").write_text(OWN_PROGRAM)
    tables = make_plain_tables("synchronous_sgd")
    del tables["optimizer"]
    tables["program"] = {"name": f"{folder / 'own.py'}:train", "steps": 20, "way": way}
    return build_recipe(tables, settings)


@pytest.mark.parametrize(
    ("program", "settings", "hint"),
    [
        ("downpour", MEDIAN, 'leave out [aggregator]; or name = "local_sgd" in [program]'),
        ("downpour", ATTACK, 'leave out [attack]; or knowledge = "own" in [adversary]'),
        ("easgd", MEDIAN | {"program.asynchronous": True}, "leave out [aggregator]"),
        ("ad_psgd", ATTACK | ALONE, 'leave out [attack]; or name = "label_flip"'),
        ("gossip", ATTACK | CODEC | {"program.consensus_step": 0.5}, "without [[codec]]"),
        ("federated", TREE, "leave out [collective]"),
        ("coded_sgd", {"partition": {"name": "by_size"}}, "leave out [partition]"),
        ("sparse_server", {"training.accumulate": 2}, "leave out [training]"),
    ],
)
def test_check_and_engines_refuse_what_the_program_cannot_use(program, settings, hint):
    recipe = build_recipe(make_plain_tables(program), settings)
    for start in (summary, list_notes, lambda recipe: list_notes(recipe, "processes")):
        with pytest.raises(RecipeError, match=f"program `{program}` has no use for") as raised:
            start(recipe)
        assert hint in raised.value.hint


def test_elastic_run_refuses_a_sharded_optimizer_state():
    recipe = build_recipe(make_plain_tables("sharded_sgd"), {"optimizer": {"name": "Adam", "lr": 0.01}})
    with pytest.raises(RecipeError, match="the only copy of a part of the optimizer's state"):
        list_notes(recipe, "elastic")


def test_elastic_run_refuses_poisoned_data():
    recipe = build_recipe(make_plain_tables("synchronous_sgd"), {"attack": {"name": "label_flip"}})
    with pytest.raises(RecipeError, match="no data of their own to poison"):
        list_notes(recipe, "elastic")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "settings", "name"),
    [
        ("pipeline", CODEC | {"workers": 2, "mesh": {}}, "[[codec]]"),
        ("local_sgd", {"buffers.name": "frozen"}, "`name` in [buffers]"),
        ("local_sgd", {"training.loss_scale": 8.0}, "`loss_scale` in [training]"),
        ("diloco", {"program.keep": 0.1}, "`keep` in [program]"),
        ("federated", {"privacy.bits": 16}, "`bits` in [privacy]"),
        ("federated", CODEC | {"algorithm": {"name": "local_only"}}, "[[codec]]"),
        ("federated", {"algorithm": {"name": "fed_sgd"}}, "`batch` in [program]"),
    ],
)
def test_idle_setting_is_noted_by_check_and_run(program, settings, name):
    recipe = build_recipe(make_plain_tables(program), settings)
    (note,) = list_notes(recipe)
    assert note.startswith(f"{name} has no effect: ")
    assert ("settings", note) in summary(recipe)


@pytest.mark.integration
def test_defaults_are_neither_refused_nor_noted():
    for program in PROGRAMS:
        recipe = build_recipe(make_plain_tables(program))
        assert recipe._find_unused_settings(recipe.workers) == []


def test_size_of_another_model_is_noted():
    task = {"name": "table", "file": "rows.csv", "target": "y", "model": "linear", "hidden": 5}
    (setting,) = build_recipe(make_plain_tables("local_sgd"), {"task": task})._find_unused_settings(4)
    assert setting.describe() == '`hidden` in [task] has no effect: it is for model = "mlp"'


@pytest.mark.integration
def test_check_accepts_distance_correlation_in_micro_batches():
    settings = {"training.accumulate": 2, "distance_correlation": {"0": 0.3}}
    assert "not known" not in dict(summary(build_recipe(make_plain_tables("local_sgd"), settings)))["forecast"]


def test_new_key_is_refused_until_a_part_reads_it(monkeypatch):
    monkeypatch.setitem(SETTINGS, "training", create_model("Newer", __base__=TrainingSettings, novel=(int, 0)))
    recipe = build_recipe(make_plain_tables("local_sgd"), {"training.novel": 1})
    with pytest.raises(RecipeError, match=r"`novel` in \[training\]: no part of a run reads it"):
        refuse_unused(recipe, recipe.workers)


def test_every_table_and_key_has_a_part_that_reads_it():
    recipe = build_recipe(make_plain_tables("local_sgd"), ATTACK)
    run = RunOutline(4, recipe.plan(4), OF_PROGRAM, False, 4, recipe.exchange, recipe.gradients, recipe.privacy)
    keys = [f"{table}.{key}" for table, model in SETTINGS.items() for key in model.model_fields]
    unused = find_unused(run, [*PARTS, *keys, "novel"])
    assert [each.name for each in unused if each.reason == "no part of a run reads it"] == ["novel"]


@pytest.mark.integration
def test_stored_run_with_an_unused_setting_resumes(tmp_path, monkeypatch):
    recipe = build_recipe(make_plain_tables("gossip"), TREE)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(preparation, "refuse_unused", lambda *_: None)
        with pytest.raises(KeyboardInterrupt):
            simulate(recipe, 4, tmp_path / "run", progress=stop_at(3))
    assert resume(tmp_path / "run")["steps"] == 4
    assert list_notes(read_run_recipe(tmp_path / "run")) == []  # as an audit prepares it


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "settings"),
    [
        ("never", MEDIAN),
        ("never", CODEC),
        ("never", ATTACK | ALONE),
        ("never", TREE),
        ("encodes", MEDIAN | CODEC),
        ("encodes", ATTACK),
    ],
)
def test_table_that_a_users_program_never_applies_is_refused(way, settings, tmp_path):
    recipe = build_own_recipe(tmp_path, way, settings)
    for start in (summary, list_notes):
        with pytest.raises(RecipeError, match=rf"no use for \[+{next(iter(settings))}\]+: the program never"):
            start(recipe)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "settings"),
    [
        ("never", {}),
        ("never", {"attack": {"name": "label_flip"}}),
        ("encodes", CODEC),
        ("encodes", ATTACK | ALONE),
        ("takes the rule", MEDIAN),
        ("calls", MEDIAN | CODEC | ATTACK | {"program.first": 19}),
        ("calls", {"codec": [{"name": "power_sgd"}]} | TREE),
    ],
)
def test_users_program_may_apply_tables_in_any_way(way, settings, tmp_path):
    assert list_notes(build_own_recipe(tmp_path, way, settings)) == []


@pytest.mark.integration
def test_trial_that_is_given_up_is_refused_unless_the_check_is_off(tmp_path, monkeypatch):
    monkeypatch.setattr(component_trial, "_MOST_COMMITS", 40)
    settings = MEDIAN | {"program.first": 19}
    with pytest.raises(RecipeError, match="in its first 10 steps"):
        list_notes(build_own_recipe(tmp_path, "calls", settings))
    (note,) = list_notes(build_own_recipe(tmp_path, "calls", settings | {"self_check.enabled": False}))
    assert "in its first 10 steps" in note


@pytest.mark.parametrize(("guard", "trains"), [("for _ in range(2):", True), ('if __name__ == "__main__":', False)])
def test_script_that_trains_when_it_is_imported_is_refused_before_that(guard, trains, tmp_path):
    script = tmp_path / "own.py"
    script.write_text(f"import torch\n\ndef step():\n    loss.backward()\n\n{guard}\n    loss.backward()\n")
    recipe = build_recipe(make_plain_tables("local_sgd"), {"task": {"name": "script", "file": str(script)}})
    for start in (summary, list_notes) if trains else (partial(refuse_unused, size=4),):
        with pytest.raises(RecipeError, match="trains when it is imported, in line 6") if trains else nullcontext():
            start(recipe)
