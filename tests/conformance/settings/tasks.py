"""The tiny tasks, optimizer function, schedule and partition that the matrix's recipes name."""

from __future__ import annotations

import atexit
from dataclasses import dataclass
from functools import cache, partial
from tempfile import TemporaryDirectory
from typing import Literal

import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.embeddings import SparseTask
from quorate.tasks.vertical import PartyData, PartyModel, PartyTable, PartyTables
from tests.tiny import randn

BATCH = 8
INPUTS = 4
Rows = Literal["equal", "distinct", "first differ"]


@dataclass
class Pass:
    """What a watched model's first layer has seen in a training pass; `gradient` is that of its output."""

    x: Tensor
    dtype: torch.dtype
    gradient: Tensor | None = None


PASSES: list[Pass] = []


def _watch(layer: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
    if output.requires_grad and not output.is_meta:
        seen = Pass(inputs[0].detach().clone(), output.dtype)
        PASSES.append(seen)
        output.register_hook(lambda gradient: setattr(seen, "gradient", gradient.clone()))


def list_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that have weights."""
    return [each for each in model.modules() if isinstance(each, nn.Linear | nn.EmbeddingBag)]


def build_model(kind: str, feature: str = "", seed: int = 0) -> nn.Module:
    """Return a model whose weights depend only on the seed."""
    first = [nn.Linear(INPUTS, 6), nn.Tanh()]
    rest = [nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3)]
    if feature == "buffers":
        first = [nn.BatchNorm1d(INPUTS, eps=1.0, affine=False), first[0]]
    model: nn.Module = nn.Sequential(*first, *rest)
    if kind == "columns":
        model = PartyModel({"bank": None, "shop": (INPUTS, nn.Sequential(*first))}, nn.Sequential(*rest))
    if kind == "embeddings":
        model = nn.EmbeddingBag(INPUTS, 3, mode="sum")
    for number, parameter in enumerate(model.parameters()):
        parameter.data = 0.4 * randn(*parameter.shape, seed=100 * seed + number).float()
    if feature == "frozen":
        first[0].weight.requires_grad_(False)
    if feature == "watched":
        first[0].register_forward_hook(_watch)
    return model


@cache
def save_weights(kind: str, seed: int) -> str:
    """Return the path of a temporary file with a model's weights."""
    folder = TemporaryDirectory()
    atexit.register(folder.cleanup)
    path = f"{folder.name}/weights.safetensors"
    save_file(build_model(kind, seed=seed).state_dict(), path)
    return path


def label(x: Tensor) -> Tensor:
    """Return the class of each row."""
    return x[:, :3].argmax(1)


def make_rows(kind: str, count: int, rows: Rows, first: int = BATCH) -> tuple[Tensor, Tensor]:
    """Return inputs and classes; with "first differ", the `first` rows are of one kind, and all others of another."""
    numbers = torch.arange(count)
    chosen = {"equal": 0 * numbers, "distinct": numbers, "first differ": (numbers >= first).long()}[rows]
    x = randn(1024, INPUTS, seed=50).float()[chosen]
    if kind == "embeddings":
        return x.argsort(1)[:, :2], label(x)
    return x, label(x)


def task(*, kind: str, count: int, rows: Rows, feature: str = "", first: int = BATCH) -> Task | SparseTask:
    """Return a task whose test data are its training data; with the feature "wrong tests", with other classes."""
    x, y = make_rows(kind, count, rows, first)
    train = Data(x, y)
    test = Data(x, (y + 1) % 3) if feature == "wrong tests" else train
    if kind == "embeddings":
        table = build_model(kind).weight.detach()
        return SparseTask(
            rows=INPUTS,
            width=3,
            initial=lambda ids, rand: table[ids],
            model=lambda found, ids: found[ids].sum(1),
            loss=functional.cross_entropy,
            train=train,
            test=test,
        )
    if kind == "columns":
        x, y = make_rows(kind, 2 * count, rows)
        parties = {"bank": PartyTable(x[:, :0], y), "shop": PartyTable(x)}
        tables = PartyTables(list(parties), parties.__getitem__, test=0.5)
        train = PartyData(tables, "train")
        test = PartyData(tables, "test")
    return Task(partial(build_model, kind, feature), functional.cross_entropy, train, test)


def make_optimizer(model: nn.Module, lr: float, adaptive: bool, decay: float = 1.0):
    """Return an optimizer with two groups that lacks the last bias, and its scheduler. It needs the whole model."""
    first, middle, last = list_layers(model)
    groups = [
        {"params": [first.weight, last.weight], "weight_decay": 0.5 * adaptive},
        {"params": [first.bias, *middle.parameters()], "weight_decay": 0.0, "lr": lr / 2},
    ]
    # With a small eps, the gradient's length would not matter.
    optimizer = torch.optim.AdamW(groups, lr, eps=0.1) if adaptive else torch.optim.SGD(groups, lr)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, decay)


def make_wandering_optimizer(params: list[nn.Parameter], lr: float, factors: list[float]):
    """Return SGD with a factor for each step; a negative one makes the model worse."""
    optimizer = torch.optim.SGD(params, lr)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, partial(listed, size=1, factors=factors))


def listed(step: int, size: int, *, factors: list[float]) -> float:
    """Return a step's factor of the learning rate from a list."""
    return factors[min(step, len(factors) - 1)]


def in_order(data: Data, size: int, rand: Rand) -> list[Tensor]:
    """Give each worker one batch of consecutive rows, and the first worker also those that remain."""
    sizes = [len(data) - BATCH * (size - 1)] + [BATCH] * (size - 1)
    return list(torch.arange(len(data)).split(sizes))
