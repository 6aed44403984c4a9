from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.core.settings import TrainingSettings
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs.pipeline import pipeline
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks.partitions.iid import iid
from quorate.tasks.shakespeare import shakespeare
from quorate.tasks.tensor_parallel import require_summands
from quorate.tasks.tiny_gpt import tiny_gpt
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training
from tests.tasks.learning import measures_after
from tests.tasks.shakespeare_file import FILE, write

SMALL = {"length": 10, "width": 8, "heads": 2, "layers": 2}


@pytest.fixture
def folder(tmp_path):
    return write(tmp_path, A="abcde" * 61, B="no", C="edcba" * 41, D="abcdefghij")


def test_has_the_sequences_of_the_recurrent_network(folder):
    task, other = tiny_gpt(data=folder, **SMALL), shakespeare(data=folder, length=10)
    for own, its in ((task.train, other.train), (task.test, other.test)):
        assert all(torch.equal(getattr(own, name), getattr(its, name)) for name in ("x", "y", "key"))
    assert task.model()(task.test.x).shape == other.model()(other.test.x).shape == (5, 13, 10)


def test_predictions_are_causal(folder):
    task = tiny_gpt(data=folder, **SMALL)
    model, x = task.model(), task.test.x[:1]
    changed = x.clone()
    changed[0, 6] = (x[0, 6] + 1) % 13
    same = torch.isclose(model(x), model(changed), atol=1e-7).all(dim=1)[0]
    assert same.tolist() == [True] * 6 + [False] * 4


def test_the_head_is_the_embedding_unless_told_otherwise(folder):
    def pairs(**settings):
        model = tiny_gpt(data=folder, **SMALL, **settings).model()
        return model.get_submodule("head").weight, model.get_submodule("embedding").characters.weight

    assert len({id(each) for each in pairs()}) == 1
    assert len({id(each) for each in pairs(tied=False)}) == 2


def test_dropout_acts_in_training_only(folder):
    task = tiny_gpt(data=folder, dropout=0.5, **SMALL)
    model, x = task.model(), task.test.x
    assert not torch.equal(model(x), model(x))
    model.eval()
    assert torch.equal(model(x), model(x))


def test_test_sequences_are_spread_over_the_speakers(folder):
    few, whole = (tiny_gpt(data=folder, test_sequences=number, **SMALL).test for number in (3, None))
    assert torch.equal(few.x, whole.x[[0, 1, 3]])
    assert few.key.tolist() == [0, 0, 2]
    with pytest.raises(RecipeError, match="`test_sequences` is a whole number from 1 to 5; got 6"):
        tiny_gpt(data=folder, test_sequences=6, **SMALL)


@pytest.mark.integration
def test_an_alphabet_that_repeats_is_learned(folder):
    task = tiny_gpt(data=folder, **SMALL)
    assert measures_after(task, [torch.arange(46)] * 60, lr=0.03)["accuracy"] > 0.8


@pytest.mark.integration
def test_three_stages_and_two_copies_train_as_two_workers_do(folder):
    task, optimizer, rand = tiny_gpt(data=folder, **SMALL), Optimizer("adamw", {"lr": 0.01}), Rand(1)
    settings = {"optimizer": optimizer, "steps": 3, "batch": 8}
    whole = Training(replace(task, training=TrainingSettings(accumulate=4)), iid, 2, rand)
    expected = Simulator(2).run(lambda node: synchronous_sgd(node, whole, Exchange(), **settings))[0]
    divided = DividedTraining(task, iid, 2, rand)
    parts = Simulator(6).run(
        lambda node: pipeline(node, divided, Exchange(), micro_batches=4, mesh=Mesh(data=2), **settings)
    )
    found = {name: view for part in parts for name, view in part.layout.views(part.parameters).items()}
    views = whole.layout.views(expected)
    assert found.keys() == views.keys()
    assert all(torch.equal(view, found[name]) for name, view in views.items())


@pytest.mark.parametrize(
    ("settings", "problem", "hint"),
    [
        ({"layers": 0}, "`layers` is a whole number from 1 to 65536; got 0", "layers = 4"),
        ({"width": 10**9}, "`width` is a whole number from 1 to 65536; got 1000000000", "width = 64"),
        ({"width": 30, "heads": 4}, "4 heads can't share a width of 30 equally", "width = 32"),
        ({"dropout": 1.0}, "`dropout` is a number from 0 to below 1; got 1.0", "dropout = 0.1"),
    ],
)
def test_refuses_numbers_out_of_range(settings, problem, hint, folder):
    with pytest.raises(RecipeError) as error:
        tiny_gpt(data=folder, **settings)
    assert (error.value.problem, error.value.hint) == (problem, hint)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(DataError) as error:
        tiny_gpt(data=tmp_path)
    assert error.value.problem == f"data folder `{tmp_path}` holds no `{FILE}`"


def test_workers_can_divide_each_unit(folder):
    task = tiny_gpt(data=folder, **SMALL)
    model, x = task.model(), task.test.x
    for name in model.order:
        unit = model.get_submodule(name).eval()
        if name != "norm":  # all compute it
            require_summands(unit, x)
        x = unit(x).detach()
