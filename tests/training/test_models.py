"""Models as people have them: sparse gradients, complex weights, frozen parts; and what a run keeps of them."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.exchange.codecs.fp16 import Fp16
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from tests.tiny import randn, train, training

TASK = """
import torch
from torch import nn
from quorate.tasks import Data, Task

class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("scale", torch.tensor([1.0, 10.0]))
        self.features, self.head = nn.Linear(2, width).requires_grad_(False), nn.Linear(width, width)
        self.last = nn.Linear(width, width)
        self.last.weight = self.head.weight  # tied

    def forward(self, x):
        return self.last(torch.tanh(self.head(torch.tanh(self.features(x / self.scale)))))

def task(width: int = 4) -> Task:
    x = torch.randn(60, 2, generator=torch.Generator().manual_seed(0))
    data = Data(x, (x[:, 0] > 0).long())
    return Task(lambda: Net(width), nn.functional.cross_entropy, data, data)
"""


def test_sparse_gradients_train_like_dense_ones():
    def build(sparse):
        def model():
            torch.manual_seed(0)
            return nn.Sequential(nn.EmbeddingBag(50, 3, sparse=sparse))

        return model

    x = torch.randint(50, (40, 4), generator=torch.Generator().manual_seed(0))
    data = Data(x, x[:, 0] % 3)
    ends = []
    for sparse in (False, True):
        made = training(Task(build(sparse), functional.cross_entropy, data, data))
        ends.append(train(synchronous_sgd, made, optimizer=Optimizer("adam"), steps=5, batch=8)[0][0])
    assert torch.equal(*ends)


class Filter(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(9, dtype=torch.complex64))

    def forward(self, x):
        return torch.fft.irfft(torch.fft.rfft(x) * self.weight, n=16)


@pytest.mark.integration
def test_complex_weights_train_uncompressed_and_are_refused_by_all_codecs():
    x = randn(100, 16)
    data = Data(x, x.roll(1, dims=1))
    made = training(Task(Filter, functional.mse_loss, data, data))
    ends, _ = train(synchronous_sgd, made, optimizer=Optimizer("sgd", {"lr": 2.0}), steps=200, batch=16)
    assert made.evaluate(ends[0])["test_loss"] < 0.01
    for codec in (TopK(), Fp16()):
        with pytest.raises(RecipeError, match="can't encode the model's complex parameters"):
            Exchange(codec).laid_out(made.layout)


@pytest.mark.integration
@pytest.mark.usefixtures("without_reports")
def test_a_run_keeps_the_whole_model_and_another_one_starts_with_it(tmp_path):
    (tmp_path / "task.py").write_text(TASK)

    def run(name, steps=20, **task):
        whole = {
            "workers": 2,
            "task": {"name": "task.py:task", **task},
            "program": {"name": "synchronous_sgd", "steps": steps, "batch": 8},
            "optimizer": {"name": "sgd", "lr": 0.1},
        }
        recipe = resolve(whole, "whole", tmp_path)
        return runs.simulate(recipe, 2, tmp_path / name)

    first = run("first", width=6)  # an ordinary argument of the task's function
    held = load_file(tmp_path / "first" / "parameters.safetensors")
    assert set(held) == {
        *("scale", "features.weight", "features.bias", "head.weight", "head.bias", "last.weight", "last.bias")
    }
    assert held["head.weight"].shape == (6, 6)
    assert torch.equal(held["head.weight"], held["last.weight"])
    second = run("second", steps=1, width=6, weights="first")
    assert second["loss"] == pytest.approx(first["loss"], abs=0.05)
    save_file({"scale": torch.zeros(2)}, tmp_path / "other.safetensors")
    with pytest.raises(DataError, match=r"`.*other.safetensors` does not fit the model: it lacks `features.weight`"):
        run("third", width=6, weights="other.safetensors")
