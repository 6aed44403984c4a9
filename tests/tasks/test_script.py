from __future__ import annotations

import sys

import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import accuracy
from quorate.tasks.script import script
from quorate.training.metrics.accuracy import Accuracy
from tests.tiny import training

SCRIPT = """
import torch
from torch import nn

x = torch.arange(40.0).reshape(20, 2) / 40


def net():
    return nn.Linear(2, 1)


def perplexity(output, y):
    return 1.0


def train_data():
    raise OSError("data are read last")


test_data = x, x.sum(1, keepdim=True)
"""


@pytest.fixture
def task(tmp_path):
    """Return the task of the script above, or of another text, with some settings."""

    def make(text: str = SCRIPT, **settings):
        (tmp_path / "own.py").write_text(text)
        return script(file="own.py", recipe_folder=tmp_path, **{"model": "net", "train": "test_data"} | settings)

    return make


@pytest.mark.parametrize(
    ("settings", "hint"),
    [
        ({"loss": "mse"}, "did you mean `mse_loss` of torch.nn.functional?"),
        ({"loss": "CrossEntropyLoss"}, "did you mean `cross_entropy` of torch.nn.functional?"),
        ({"metrics": ["perplexty"]}, "did you mean `perplexity`?"),
        ({"metrics": ["acuracy"]}, "did you mean `accuracy`?"),
        ({"model": "nett"}, "did you mean `net`?"),
        ({"test": "testdata"}, "did you mean `test_data`?"),
    ],
)
def test_a_misspelt_function_is_refused_before_data_are_read(settings, hint, task):
    with pytest.raises(RecipeError, match=r"`own\.py` holds no `") as error:
        task(**{"train": "train_data"} | settings)
    assert error.value.hint == hint


TARGETS = """
import torch
from torch import nn
from torch.utils.data import Dataset


class Lazy(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return x[index], numbers[index]


def net():
    return nn.Sequential(nn.Linear(2, 1), nn.Sigmoid())


def own(output, y):
    return (output - y).square().mean()


x, numbers = torch.ones(4, 2), torch.tensor([[0.5], [1.5], [2.0], [0.0]])
regression, lazy, counts = (x, numbers), Lazy(), (x, torch.arange(4))
two_classes = x, torch.tensor([[0.0], [1.0], [1.0], [0.0]])
"""


@pytest.mark.parametrize(
    ("test", "loss", "measured"),
    [
        ("regression", "own", None),
        ("lazy", "own", None),
        ("counts", "poisson_nll_loss", None),
        ("two_classes", "mse_loss", None),
        ("two_classes", "binary_cross_entropy_with_logits", Accuracy(0.0)),
        ("two_classes", "binary_cross_entropy", Accuracy(0.5)),
        ("counts", "cross_entropy", accuracy),
    ],
)
def test_accuracy_is_measured_for_classification_only(test, loss, measured, task):
    made = training(task(TARGETS, test=test, train=test, loss=loss, metrics=["accuracy", "own"]), size=1).task
    assert made.metrics.get("accuracy") == measured
    assert "own" in made.metrics
    assert any(note.startswith("accuracy is left out: ") for note in made.notes) == (measured is None)


FOLDER = """
from torch import nn


def net():
    return nn.Linear(1, 1)


def read(data):
    return [[0.0]], [len(data.name)]


def read_or_make(data=None):
    return [[0.0]], [0 if data is None else read(data)[1][0]]
"""


def test_functions_for_data_receive_the_data_folder(task, tmp_path):
    made = task(FOLDER, train="read", test="read_or_make", data=tmp_path)
    assert made.train.y.tolist() == made.test.y.tolist() == [len(tmp_path.name)]
    assert task(FOLDER, train="read_or_make", test="read_or_make").train.y.tolist() == [0]
    with pytest.raises(DataError, match="no data folder was given"):
        task(FOLDER, train="read", test="read_or_make")


DIVIDED = """
import torch
from torch import nn
from torch.utils.data import TensorDataset, random_split

data = TensorDataset(torch.arange(40.0)[:, None], torch.arange(40))
model = nn.Linear(1, 40)
train, test = random_split(data, [0.8, 0.2])


def part(number):
    return random_split(data, [0.8, 0.2])[number]


def train_data():
    return part(0)


def test_data():
    return part(1)
"""


@pytest.mark.parametrize("names", [("train", "test"), ("train_data", "test_data")])
def test_data_divided_at_random_and_a_made_model_are_the_same_in_each_process(names, task, monkeypatch):
    found = []
    for _ in range(2):
        before = torch.get_rng_state()
        made = task(DIVIDED, model="model", train=names[0], test=names[1])
        assert torch.equal(before, torch.get_rng_state())
        found.append((made.train.y.tolist(), made.test.y.tolist(), made.model().weight.tolist()))
        torch.rand(7)
        for name in [each for each in sys.modules if each.startswith("quorate_own_own_")]:
            monkeypatch.delitem(sys.modules, name)  # as in another process
    assert found[0] == found[1]
    assert sorted(found[0][0] + found[0][1]) == list(range(40))
    assert made.model() is not made.model()
