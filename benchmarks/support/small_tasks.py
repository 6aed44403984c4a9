"""Four trainings that are small enough for two cores to play eight machines.

Each has a model, an optimizer, batches and a held-out loss. All clip their gradients to the norm 1, warm up, and decay
their rate linearly to 0.
"""

from __future__ import annotations

import csv
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parametrize

from benchmarks.support import small_gpt
from benchmarks.support.figures import data_folder
from benchmarks.support.second_machine_jobs import IMAGES, LENGTH, TEXT, split_rows

TITLES = "movielens/movies.csv"
FILES = (TEXT, IMAGES, TITLES)
_RANK = 16
_PRETRAINING = 2000  # steps

Samples = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class SmallTask:
    """One training.

    Args:
        load: Returns the inputs and targets of the training, and the held-out ones.
        optimizer: The optimizer's table in a recipe, without the rate.
        rates: The rates among which one machine's is chosen.
    """

    label: str
    build: Callable[[], nn.Module]
    load: Callable[[], tuple[Samples, Samples]]
    batch: int
    optimizer: dict[str, Any]
    rates: tuple[float, ...]

    def make_optimizer(self, model: nn.Module, rate: float) -> torch.optim.Optimizer:
        """Return the optimizer of a script."""
        trained = [each for each in model.parameters() if each.requires_grad]
        if self.optimizer["name"] == "sgd":
            return torch.optim.SGD(trained, rate, momentum=self.optimizer["momentum"])
        return torch.optim.AdamW(trained, rate, betas=tuple(self.optimizer["betas"]), fused=True)


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy of all images, or of all positions."""
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def _shift(rows: tuple[Tensor, Tensor]) -> tuple[Samples, Samples]:
    train, test = rows
    return (train[:, :-1], train[:, 1:]), (test[:, :-1], test[:, 1:])


def _load_text() -> tuple[Samples, Samples]:
    return _shift(small_gpt.load_rows())


def _load_titles() -> tuple[Samples, Samples]:
    with (data_folder() / TITLES).open(encoding="utf-8", newline="") as file:
        text = "\n".join(f"{row['title']} {row['genres']}" for row in csv.DictReader(file))
    return _shift(split_rows(torch.tensor(list(text.encode())) % 128, LENGTH + 1, 40))


def _load_images() -> tuple[Samples, Samples]:
    arrays = np.load(data_folder() / IMAGES)

    def read(part: str) -> Samples:
        images = torch.from_numpy(arrays[f"x_{part}"]).permute(0, 3, 1, 2)
        return images.contiguous() / 64 - 2, torch.from_numpy(arrays[f"y_{part}"]).long()

    return read("train"), read("test")


def _build_cnn() -> nn.Module:
    layers: list[nn.Module] = []
    for before, after, stride in ((3, 24, 2), (24, 48, 2), (48, 96, 2), (96, 96, 1)):
        layers += [nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(96, 10))


class _Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, 64)
        self.lstm = nn.LSTM(64, 160, batch_first=True)
        self.head = nn.Linear(160, 128)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.lstm(self.tokens(tokens))[0])


class _LowRank(nn.Module):
    """Adds the product of two thin matrices to a weight."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        rows, columns = weight.shape
        self.down = nn.Parameter(torch.randn(_RANK, columns) / columns**0.5)
        self.up = nn.Parameter(torch.zeros(rows, _RANK))

    def forward(self, weight: Tensor) -> Tensor:
        return torch.addmm(weight, self.up, self.down)


@cache
def _pretrain() -> dict[str, Tensor]:
    """Return the weights of the small GPT after Shakespeare; a temporary file keeps them for other processes."""
    path = Path(tempfile.gettempdir(), f"quorate-small-gpt-{_PRETRAINING}.pt")
    if not path.exists():
        with torch.random.fork_rng():
            torch.manual_seed(0)
            model = small_gpt.SmallGpt()
            optimizer = TASKS["gpt"].make_optimizer(model, 0.002)
            (inputs, targets), _ = _load_text()
            for step in range(_PRETRAINING):
                optimizer.param_groups[0]["lr"] = 0.002 * small_gpt.find_factor(step, _PRETRAINING)
                optimizer.zero_grad()
                rows = torch.randint(len(inputs), (2 * small_gpt.BATCH,))
                compute_loss(model(inputs[rows]), targets[rows]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
        torch.save(model.state_dict(), path)
    return torch.load(path, weights_only=True)


def _build_lora() -> nn.Module:
    model = small_gpt.SmallGpt()
    model.load_state_dict(_pretrain())
    model.requires_grad_(False)
    add = partial(parametrize.register_parametrization, unsafe=True)
    for block in model.blocks:
        add(block.self_attn, "in_proj_weight", _LowRank(block.self_attn.in_proj_weight))
    for layer in [each for each in model.modules() if isinstance(each, nn.Linear)]:
        add(layer, "weight", _LowRank(layer.weight))
    return model


_ADAMW = {"name": "adamw", "betas": [0.9, 0.95]}
_SGD = {"name": "sgd", "momentum": 0.9}
TASKS = {
    "gpt": SmallTask("a GPT, AdamW", small_gpt.SmallGpt, _load_text, 4, _ADAMW, (0.001, 0.002, 0.004)),
    "cnn": SmallTask("a CNN with BatchNorm, SGD", _build_cnn, _load_images, 8, _SGD, (0.0125, 0.025, 0.05, 0.1)),
    "lstm": SmallTask("an LSTM, SGD", _Recurrent, _load_text, 4, _SGD, (0.5, 1.0, 2.0, 4.0)),
    "lora": SmallTask("LoRA on a GPT, AdamW", _build_lora, _load_titles, 4, _ADAMW, (0.002, 0.004, 0.008, 0.016)),
}
