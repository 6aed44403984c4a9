"""A module and its data are taken as they are, and every guess is said."""

from __future__ import annotations

import copy
import threading

import polars
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from quorate.runs.recipe.given import build_recipe
from quorate.runs.run import apply_overrides

pytestmark = pytest.mark.usefixtures("without_reports")
X, Y = torch.linspace(-1, 1, 80).reshape(20, 4).sin(), torch.arange(20) % 3
QUICK = {"steps": 3, "batch": "full", "diagnosis": {"trials": 0.0}}


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    return nn.Linear(4, 3)


def train_plainly(model, x=X, y=Y):
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(3):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    return model


@pytest.mark.integration
@pytest.mark.parametrize("form", ["module", "task", "closure"])
def test_a_copy_is_trained_from_the_present_weights(model, form):
    task = quorate.Task(model if form == "task" else lambda: model, functional.cross_entropy, (X, Y), (X, Y))
    nn.init.constant_(model.bias, 0.5)
    before = copy.deepcopy(model.state_dict())
    given = (model, (X, Y), (X, Y)) if form == "module" else (task,)
    run = quorate.simulate(*given, 2, optimizer=lambda p: torch.optim.SGD(p, lr=0.5), **QUICK)
    expected = train_plainly(model).state_dict()
    torch.testing.assert_close(run.model.state_dict(), expected)
    torch.testing.assert_close(load_file(run.export("model.safetensors")), expected)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.integration
@pytest.mark.parametrize(
    "data",
    [
        [X, Y],
        (X.double().numpy(), Y.int().numpy()),
        (polars.DataFrame(X.numpy()), polars.Series(Y.numpy())),
        list(zip(X, Y, strict=True)),
        DataLoader(TensorDataset(X, Y)),
    ],
)
def test_a_fifth_of_any_form_of_data_is_held_out(model, data):
    notes = []
    task = build_recipe(model, {"train_data": data}, notes.append).task(None)
    train, test = (next(iter(each.batches(20)))[0] for each in (task.train, task.test))
    assert sorted([*train.tolist(), *test.tolist()]) == sorted(X.tolist())
    assert len(test) == 4
    assert notes[0].startswith("4 of 20 samples are held out")
    assert notes[1].startswith("the loss is cross_entropy")
    assert (
        notes[-1] == 'defaults: program="synchronous_sgd", steps=300, batch=32, optimizer="adam", lr=0.001, simulate=8'
    )


@pytest.mark.parametrize(
    ("more", "batch", "said"), [({}, 5, "takes batches of 5"), ({"batch": 2}, 2, "ignored options of the DataLoader")]
)
def test_the_batch_size_of_a_loader_counts_unless_another_is_given(model, more, batch, said):
    notes = []
    recipe = build_recipe(model, {"train_data": DataLoader(TensorDataset(X, Y), 5, shuffle=True), **more}, notes.append)
    assert recipe.tables["program"]["batch"] == batch
    assert said in notes[0]


@pytest.mark.integration
def test_mistakes_are_refused_with_a_hint(model):
    locked = nn.Linear(4, 3)
    locked.lock, lock = threading.Lock(), threading.Lock()
    for call, hint in [
        (lambda: quorate.run(model), "train_data=(x, y)"),
        (lambda: quorate.run(model, X, Y), "as a pair: (x, y)"),
        (lambda: quorate.run(model, data=(X, Y)), "train_data=..."),
        (lambda: quorate.run(model, polars.DataFrame({"a": [1], "b": [0]})), "(frame.drop('b'), frame['b'])"),
        (lambda: quorate.run("first_run", (X, Y)), "quorate.run(model, train_data)"),
        (lambda: quorate.run(model, (X, Y), loss=nn.MSELoss), "loss=MSELoss()"),
        (lambda: quorate.run(locked, (X, Y)), "lambda: Linear(...)"),
        (lambda: quorate.run(model, (X, Y), loss=lambda output, y: lock, workers=2), "%%writefile"),
        (
            lambda: quorate.run(model, (X, Y), optimizer=torch.optim.SGD(model.parameters(), 0.1, 0.9)),
            "optimizer=lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9)",
        ),
        (
            lambda: quorate.run(model, (X, Y), optimizer=lambda params: torch.optim.SGD(model.parameters())),
            "from the function's argument",
        ),
        (lambda: quorate.run(model, (X, Y), optimizer=lambda p: torch.optim.SGD(p), lr=1), "lambda params, lr:"),
        (lambda: quorate.sweep(model, (X, Y), {"lr": [1]}), "train_data=train_data"),
        (lambda: quorate.sweep(model, {"optimizer.lr": [1]}, train_data=(X, Y), on_evaluation=print), ".metrics"),
    ]:
        with pytest.raises(QuorateError) as raised:
            call()
        assert hint in raised.value.hint
        assert "given:optimizer" not in str(raised.value)


@pytest.mark.slow
def test_a_sweep_is_reused_only_for_the_same_weights_and_data(model):
    def check(x, reused):
        options = {"train_data": (x, Y), "test_data": (x, Y), "optimizer": "sgd", "simulate": 1, **QUICK}
        found = quorate.sweep(model, {"lr": [0.5]}, seeds=1, processes=1, metric="loss", **options)
        expected = functional.cross_entropy(train_plainly(model, x)(x), Y).item()
        assert (found.reused, found.frame()["loss"][0]) == (reused, pytest.approx(expected, rel=1e-5))

    x = X.clone()
    check(x, 0)
    check(x, 1)
    nn.init.zeros_(model.weight)
    check(x, 0)
    check(x.mul_(2), 0)


def test_only_a_default_cohort_shrinks_with_the_workers(model):
    task = quorate.Task(model, functional.cross_entropy, (X, Y), (X, Y))
    recipe = build_recipe(task, {"program": "federated", "rounds": 2})
    assert [apply_overrides(recipe, None, workers).program.keywords["cohort"] for workers in (3, 9)] == [3, 8]
    with pytest.raises(QuorateError, match="of the 3 clients"):
        apply_overrides(build_recipe(task, {"program": {"name": "federated", "rounds": 2, "cohort": 8}}), None, 3).plan(
            3
        )


@pytest.mark.integration
@pytest.mark.parametrize("is_module", [True, False])
def test_a_sweep_says_if_weights_are_fixed_and_names_no_default_that_it_varies(model, is_module, capsys):
    what = model if is_module else lambda: nn.Linear(4, 3)
    found = quorate.sweep(what, {"lr": [0.5]}, train_data=(X, Y), seeds=2, processes=1, simulate=1, **QUICK)
    assert ("these weights only" in " ".join(str(found).split())) == is_module
    assert 'defaults: program="synchronous_sgd", optimizer="adam"\n' in "".join(capsys.readouterr())
