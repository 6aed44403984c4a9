"""A built-in component that is copied into a user's file gives the same bits, descriptions and refusals."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch import nn

import quorate
from quorate.analyses.advice.strategies import require_replaceable
from quorate.analyses.privacy_audit.worker_views import PROGRAMS as AUDITED
from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.program_traits import get_traits
from quorate.exchange.coding_time import encoding_seconds
from quorate.loops.group.loop_state import RESUMABLE
from quorate.loops.settings import IN_LOOPS, LoopSettings
from quorate.proofs.state import digest_of_state
from quorate.runs.loss_notes import joins_batches
from quorate.runs.preparation.exchange_checks import is_biased
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.special_parameters import check_parameters
from tests.exchange.codecs.laws import of_name
from tests.forked import as_torchrun
from tests.programs.copied_components import (
    DATA,
    TASK,
    assert_copy_agrees,
    check,
    copy_component,
    make_recipe,
    read,
    train,
    with_copy,
    write_data,
)

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

UNUSED = {"task": TASK | {"unused": True}, "codec": [{"name": "int8"}]}
NO_SELF_CHECK = {"self_check": {"enabled": False}}


def every(kind):
    return pytest.mark.parametrize("name", sorted(registry.in_recipes(kind)))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_data(tmp_path_factory.mktemp("copies"))


@pytest.fixture(autouse=True)
def in_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)


def replay_proof(tables):
    recipe = read(tables)
    procedure = RecipeProcedure(recipe, recipe.workers, Path.cwd())
    if get_traits(recipe.program).chooses_strategy:
        procedure.require_recordable(recipe.rand)
    return digest_of_state(procedure.replay(procedure.begin(recipe.rand), 0, 2, recipe.rand, 1))


@pytest.mark.slow
@every("program")
def test_copied_program_trains_the_same_bits(name):
    if not assert_copy_agrees(train, make_recipe(name, **UNUSED), "program"):
        assert assert_copy_agrees(train, make_recipe(name), "program")
    assert_copy_agrees(replay_proof, make_recipe(name), "program")


@pytest.mark.slow
@every("program")
def test_copied_program_has_the_same_description_and_refusals(name):
    assert assert_copy_agrees(check, make_recipe(name), "program")
    for change in (
        {"buffers": {"name": "first"}},
        {"early_stopping": {"metric": "loss"}},
        {"unfreeze": {"0": 1}},
        {"study": {"folds": 2}},
        {"optimizer": None},
        {"aggregator": {"name": "median"}},
    ):
        assert_copy_agrees(check, make_recipe(name, **change), "program")
    for action in (
        lambda tables: require_replaceable(read(tables)),
        lambda tables: joins_batches(read(tables)),
        lambda tables: LoopSettings(tables["program"]["name"], None, {}).require_runnable(2),
    ):
        assert_copy_agrees(action, make_recipe(name), "program")


@every("program")
def test_lists_in_hints_agree_with_declarations(name):
    recipe = read(make_recipe(name))
    traits = get_traits(recipe.program)
    plan = recipe.plan(recipe.workers)
    assert traits.runs_in_loop == (name in IN_LOOPS)
    assert traits.resumable_in_loop == (name in RESUMABLE)
    assert plan.messages == AUDITED.get(name)
    assert plan.sends_gradients is not None


@pytest.mark.slow
@pytest.mark.processes
def test_copied_programs_train_and_resume_in_own_loop(folder):
    for name in IN_LOOPS:
        copy_component("program", name)
    assert as_torchrun("tests.programs.copies_program", 2, folder, words=[[folder]] * 2).count("passed") == 2


def write_undeclared_program():
    source = Path(copy_component("program", "synchronous_sgd").partition(":")[0]).read_text()
    Path("undeclared.py").write_text(re.sub(r"(?s)@with_traits.*?(?=async def)", "", source))
    return {"name": "undeclared.py:synchronous_sgd"}


def test_undeclared_program_does_not_decay_an_unused_parameter():
    tables = make_recipe("synchronous_sgd", program=write_undeclared_program(), **UNUSED)
    assert quorate.run(tables).model[0].unused.item() == 1


def test_run_with_changing_workers_does_not_decay_an_unused_parameter():
    cluster = {"seconds_per_sample": "1 ms", "event": [{"kind": "crash", "ranks": [2], "at": "5 ms"}]}
    tables = make_recipe("synchronous_sgd", **UNUSED) | {"workers": 3, "cluster": cluster}
    assert quorate.run(tables).model[0].unused.item() == 1


def with_max_norm():
    data = (torch.arange(len(DATA[1])) % 4, DATA[1])
    return quorate.Task(lambda: nn.Embedding(4, 2, max_norm=1.0), nn.functional.cross_entropy, data, data)


def test_max_norm_is_refused_for_a_copy_and_for_an_undeclared_program():
    task = {"name": f"{__name__}:with_max_norm"}
    copy = read(with_copy(make_recipe("synchronous_sgd", task=task), "program"))
    with pytest.raises(RecipeError, match="exchanges only gradients"):
        check_parameters(copy, copy.training(2, None))
    undeclared = read(make_recipe("synchronous_sgd", task=task, program=write_undeclared_program()))
    with pytest.raises(RecipeError, match="which is wrong if"):
        check_parameters(undeclared, undeclared.training(2, None))


@pytest.mark.slow
@every("codec")
def test_copied_codec_agrees(name):
    settings = registry.settings(registry.find("codec", name))
    required = [key for key, each in settings.items() if each.default is each.empty and key != "codec"]
    codecs = [{"name": name, **{key: getattr(of_name(name)[0], key) for key in required}}]
    if "codec" in settings:
        codecs.append({"name": "top_k"})
    tables = make_recipe("synchronous_sgd", codec=codecs, task=UNUSED["task"], **NO_SELF_CHECK)
    feedback = [{"name": "error_feedback"}] if is_biased(read(tables).exchange.codec) else []
    assert assert_copy_agrees(train, tables | {"codec": feedback + codecs}, "codec")
    assert_copy_agrees(lambda each: encoding_seconds(read(each).exchange.codec, 1000), tables, "codec")
    assert_copy_agrees(check, tables | {"sparse_collective": {"name": "tree"}}, "codec")
    for program in ("gossip", "ad_psgd", "sharded_sgd", "federated"):
        assert_copy_agrees(check, make_recipe(program, codec=codecs), "codec")


def test_changed_copy_of_identity_is_not_left_out():
    source = Path(copy_component("codec", "identity").partition(":")[0]).read_text()
    Path("rounding.py").write_text(source.replace("return x, ()", "return x.round_(), ()"))
    plain = make_recipe("synchronous_sgd")
    assert train(plain | {"codec": [{"name": "rounding.py:Identity"}]}) != train(plain)


@pytest.mark.slow
@every("aggregator")
def test_copied_aggregator_has_the_same_description_and_refusals(name):
    for program in ("synchronous_sgd", "split_learning", "reactive_sgd"):
        assert_copy_agrees(check, make_recipe(program, workers=7, aggregator={"name": name}), "aggregator")


@pytest.mark.slow
@every("algorithm")
def test_copied_algorithm_agrees(name):
    plain = {"algorithm": {"name": name}, "optimizer": {"name": "sgd", "lr": 0.1}}
    assert assert_copy_agrees(train, make_recipe("federated", **plain, **NO_SELF_CHECK), "algorithm")
    for change in ({"privacy": {"clip_norm": 1.0}}, {"privacy": {"example_clip_norm": 1.0}}, {"optimizer": None}):
        assert_copy_agrees(check, make_recipe("federated", **plain | change), "algorithm")


@pytest.mark.parametrize("name", ["power_of_choice", "weighted"])
def test_copied_selection_by_private_data_is_refused_with_noise(name):
    privacy = {"clip_norm": 1.0, "noise_multiplier": 1.0, "noise": "tree"}
    tables = make_recipe("federated", selection={"name": name}, privacy=privacy)
    with pytest.raises(RecipeError, match="selects clients by their data"):
        read(with_copy(tables, "selection"))


@pytest.mark.slow
@every("partition")
def test_copied_partition_agrees(name):
    for program in ("regression", "volunteers"):
        assert_copy_agrees(train, make_recipe(program, partition={"name": name}), "partition")
