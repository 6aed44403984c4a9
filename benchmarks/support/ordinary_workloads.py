"""Ordinary trainings: epochs over a loader, with a batch size, a length and a rate that suit one machine.

A lower `metric` is better.

Reading: The first five workloads are the "five ordinary scripts" of the speed-ups, and also belong to the panel. The
others provide larger models, longer runs, and workers with different data; the page has no results for some of them.
The script that trains them is `benchmarks/support/ordinary_script.py`.
"""

from __future__ import annotations

import gzip
import os
import sysconfig
import tempfile
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR

from benchmarks.support.figures import data_folder
from benchmarks.support.second_machine_jobs import IMAGES, TEXT

RATINGS = "movielens/ratings.csv"
DIGITS = "mnist/train-images-idx3-ubyte.gz"
LABELS = "mnist/train-labels-idx1-ubyte.gz"
FILES = (TEXT, IMAGES, RATINGS, DIGITS, LABELS)
_LENGTH = 32

Rows = Tensor | slice


class Workload:
    """A model and its optimizer, which train on the first `rows` samples; the others are held out."""

    batch: int
    epochs: int
    rows: int
    clip: float | None = None
    model: nn.Module
    optimizer: torch.optim.Optimizer

    def make_schedule(self, optimizer: torch.optim.Optimizer, steps: int) -> LRScheduler:
        """Return a warm-up, and a linear decay to 0."""
        return LambdaLR(optimizer, lambda step: max(0, min((step + 1) / max(1, 0.06 * steps), 1 - step / steps)))

    def loss(self, rows: Rows) -> Tensor:
        """Return the mean loss of some samples."""
        raise NotImplementedError

    def metric(self) -> Tensor:
        """Return the held-out loss."""
        return self.loss(slice(self.rows, None))


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def shuffle(rows: Tensor) -> Tensor:
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def cut(text: bytes, length: int = _LENGTH + 1, stride: int = _LENGTH + 1) -> Tensor:
    return shuffle(_as_tensor(text).unfold(0, length, stride).long() % 128)


def read_mnist(name: str, header: int) -> Tensor:
    return _as_tensor(gzip.decompress((data_folder() / name).read_bytes())[header:])


def _make_mlp(inputs: int, hidden: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


class Ratings(Workload):
    """A recommender: embeddings of users and films, and an MLP, predict a rating.

    Data: 90,000 ratings of MovieLens
    Parameters: 168,545
    Optimizer: AdamW, rate 0.003
    Schedule: warm-up, linear
    Steps: 700
    Batch: 512
    Metric: root mean squared error
    """

    batch, epochs, rows = 512, 4, 90_000

    def __init__(self) -> None:
        table = np.loadtxt(data_folder() / RATINGS, delimiter=",", skiprows=1)
        table = table[np.random.default_rng(0).permutation(len(table))]
        self.users, self.items = (torch.tensor(np.unique(each, return_inverse=True)[1]) for each in table.T[:2])
        self.ratings = torch.tensor(table[:, 2]).float() - 3.5
        self.model = nn.ModuleList([nn.Embedding(610, 16), nn.Embedding(9724, 16), _make_mlp(48, 64, 1)])
        for each in self.model[:2]:
            nn.init.normal_(each.weight, std=0.05)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 3e-3)

    def loss(self, rows: Rows) -> Tensor:
        user = self.model[0](self.users[rows])
        item = self.model[1](self.items[rows])
        return functional.mse_loss(self.model[2](torch.cat([user, item, user * item], 1))[:, 0], self.ratings[rows])

    def metric(self) -> Tensor:
        return super().metric().sqrt()


class Images(Workload):
    """A CNN of three layers with BatchNorm classifies photos, which are flipped at random.

    Data: 10,000 images of CIFAR-10 with 16 x 16 pixels
    Parameters: 52,986
    Optimizer: SGD, rate 0.1, momentum 0.9, weight decay
    Schedule: one cycle
    Steps: 780
    Batch: 128
    Metric: error rate
    """

    batch, epochs, rows = 128, 10, 10_000

    def __init__(self) -> None:
        file = np.load(data_folder() / IMAGES)
        images = torch.tensor(np.concatenate([file["x_train"], file["x_test"]]))
        self.images = functional.avg_pool2d(images.permute(0, 3, 1, 2) / 64 - 2, 2)
        self.labels = torch.tensor(np.concatenate([file["y_train"], file["y_test"]])).long()
        layers: list[nn.Module] = []
        for before, after in ((3, 16), (16, 48), (48, 96)):
            convolution = nn.Conv2d(before, after, 3, padding=1, bias=False)
            layers += [convolution, nn.MaxPool2d(2), nn.BatchNorm2d(after), nn.ReLU()]
        self.model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(384, 10))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9, weight_decay=5e-4)

    def make_schedule(self, optimizer: torch.optim.Optimizer, steps: int) -> LRScheduler:
        return OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], total_steps=steps, cycle_momentum=False)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        images = torch.where(torch.rand(len(images), 1, 1, 1) < 0.5, images, images.flip(3))
        return functional.cross_entropy(self.model(images), self.labels[rows])

    def metric(self) -> Tensor:
        return (self.model(self.images[self.rows :]).argmax(1) != self.labels[self.rows :]).float().mean()


class Vae(Workload):
    """A variational autoencoder of two MLPs, with 16 latent dimensions.

    Data: 56,000 images of MNIST
    Parameters: 207,920
    Optimizer: Adam, rate 0.004
    Schedule: constant
    Steps: 874
    Batch: 128
    Metric: negative evidence lower bound
    """

    batch, epochs, rows = 128, 2, 56_000

    def __init__(self) -> None:
        self.images = read_mnist(DIGITS, 16).view(-1, 784)
        self.model = nn.ModuleList([_make_mlp(784, 128, 32), _make_mlp(16, 128, 784)])
        self.optimizer = torch.optim.Adam(self.model.parameters(), 4e-3)

    def make_schedule(self, optimizer: torch.optim.Optimizer, steps: int) -> LRScheduler:
        return LambdaLR(optimizer, lambda step: 1)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows] / 255
        mean, log_variance = self.model[0](images).chunk(2, 1)
        logits = self.model[1](mean + torch.randn_like(mean) * (log_variance / 2).exp())
        divergence = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / 2
        return (functional.binary_cross_entropy_with_logits(logits, images, reduction="sum") + divergence) / len(images)


class _Gpt(nn.Module):
    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, width)
        self.positions = nn.Parameter(torch.randn(_LENGTH, width) * 0.02)
        nn.init.normal_(self.tokens.weight, std=0.02)
        settings = {"dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, width // 32, 4 * width, **settings) for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 128))

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.tokens(tokens) + self.positions
        for block in self.blocks:
            hidden = block(hidden, nn.Transformer.generate_square_subsequent_mask(_LENGTH), is_causal=True)
        return self.head(hidden)


class _Lstm(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, 192)
        self.lstm = nn.LSTM(192, width, batch_first=True)
        self.head = nn.Linear(width, 128)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.lstm(self.tokens(tokens))[0])


class Pretraining(Workload):
    """A GPT of two layers predicts the next character, in one pass over its data.

    Data: 32,000 pieces of Shakespeare with 32 characters
    Parameters: 118,656
    Optimizer: AdamW, rate 0.008, clipping
    Schedule: warm-up, linear
    Steps: 1,000
    Batch: 32
    Metric: cross-entropy
    """

    batch, epochs, rows = 32, 1, 32_000
    rate, clip, held_out = 8e-3, 1.0, 1000

    def __init__(self, model: nn.Module | None = None) -> None:
        self.text = cut((data_folder() / TEXT).read_bytes())
        self.model = model or _Gpt()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), self.rate, betas=(0.9, 0.95))

    def _compute_loss(self, tokens: Tensor) -> Tensor:
        return functional.cross_entropy(self.model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())

    def loss(self, rows: Rows) -> Tensor:
        return self._compute_loss(self.text[rows])

    def metric(self) -> Tensor:
        return self.loss(slice(-self.held_out, None))


class Finetuning(Pretraining):
    """The GPT of `pretraining`, pretrained on Python's standard library, takes five passes over a short text.

    Data: 1,600 pieces of Shakespeare with 32 characters
    Parameters: 118,656
    Optimizer: AdamW, rate 0.004, clipping
    Schedule: warm-up, linear
    Steps: 500
    Batch: 16
    Metric: cross-entropy
    """

    batch, epochs, rows = 16, 5, 1600
    rate = 4e-3

    def __init__(self) -> None:
        super().__init__()
        file = Path(tempfile.gettempdir(), "ordinary-scripts-base.pt")
        if not file.exists():
            self._pretrain()
            torch.save(self.model.state_dict(), file)
        self.model.load_state_dict(torch.load(file, weights_only=True))

    def _pretrain(self) -> None:
        code = cut(b"".join(each.read_bytes() for each in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))))
        optimizer = torch.optim.AdamW(self.model.parameters(), 6e-3, betas=(0.9, 0.95))
        schedule = self.make_schedule(optimizer, 1500)
        for batch in code[:48_000].split(32):
            optimizer.zero_grad()
            self._compute_loss(batch).backward()
            optimizer.step()
            schedule.step()


class Transformer(Pretraining):
    """A wider GPT of two layers predicts the next character.

    Data: 8,000 pieces of Shakespeare with 32 characters
    Parameters: 4,958,592
    Optimizer: AdamW, rate 0.001, clipping
    Schedule: warm-up, linear
    Steps: 500
    Batch: 16
    Metric: cross-entropy
    """

    batch, rows = 16, 8000
    rate, held_out = 1e-3, 300

    def __init__(self) -> None:
        super().__init__(_Gpt(448))


class Lstm(Pretraining):
    """An LSTM of one layer predicts the next character.

    Data: 8,000 pieces of Shakespeare with 32 characters
    Parameters: 5,144,704
    Optimizer: SGD, rate 2, momentum 0.9, clipping
    Schedule: warm-up, linear
    Steps: 500
    Batch: 16
    Metric: cross-entropy
    """

    batch, rows, held_out = 16, 8000, 300

    def __init__(self) -> None:
        super().__init__(_Lstm(1024))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 2.0, momentum=0.9)


class Characters(Workload):
    """An MLP predicts a character from the six before it, in a long run.

    Data: 192,000 pieces of Shakespeare
    Parameters: 30,976
    Optimizer: AdamW, rate 0.004
    Schedule: warm-up, linear
    Steps: 12,000
    Batch: 16
    Metric: cross-entropy
    """

    batch, epochs, rows = 16, 1, 192_000

    def __init__(self) -> None:
        self.text = cut((data_folder() / TEXT).read_bytes(), 7, 5)
        self.model = nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), _make_mlp(96, 128, 128))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 4e-3, fused=True)

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.text[rows, :-1]), self.text[rows, -1])


class Digits(Workload):
    """An MLP classifies digits, in a long run.

    Data: 56,000 images of small MNIST
    Parameters: 26,506
    Optimizer: SGD, rate 0.04, momentum 0.9
    Schedule: warm-up, linear
    Steps: 14,000
    Batch: 8
    Metric: cross-entropy
    """

    batch, epochs, rows = 8, 2, 56_000

    def __init__(self) -> None:
        self.images = read_mnist(DIGITS, 16).view(-1, 28, 28)[:, ::2, ::2].flatten(1)
        self.labels = read_mnist(LABELS, 8).long()
        self.model = _make_mlp(196, 128, 10)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.04, momentum=0.9)

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.images[rows] / 255), self.labels[rows])


def _find_own_rows(labels: Tensor, concentration: float = 0.1) -> Tensor:
    """Return this process's rows. Each class is divided by a Dirichlet draw, scaled to equally large parts."""
    size = int(os.environ.get("WORKERS", os.environ.get("WORLD_SIZE", "1")))
    seed = torch.initial_seed()
    counts = torch.bincount(labels)[:, None]
    shares = torch.tensor(np.random.default_rng(seed).dirichlet([concentration] * size, len(counts))) + 1e-6
    for _ in range(1000):
        shares /= (shares * counts).sum(0)
        shares /= shares.sum(1, keepdim=True)
    owners = torch.multinomial(shares[labels], 1, generator=torch.Generator().manual_seed(seed))[:, 0]
    return (owners == int(os.environ.get("WORKER", os.environ.get("RANK", "0")))).nonzero()[:, 0]


class Skewed(Digits):
    """An MLP classifies digits. Workers have different classes (Dirichlet 0.1), and one machine has all.

    Data: 56,000 images of small MNIST
    Parameters: 26,506
    Optimizer: SGD, rate 0.15, momentum 0.9
    Schedule: warm-up, linear
    Steps: 1,750
    Batch: 32
    Metric: cross-entropy
    """

    batch, epochs = 32, 1

    def __init__(self) -> None:
        super().__init__()
        self._own = _find_own_rows(self.labels[: self.rows])
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.15, momentum=0.9)

    def loss(self, rows: Rows) -> Tensor:
        return super().loss(rows if isinstance(rows, slice) else self._own[rows % len(self._own)])


class SkewedAdam(Skewed):
    """The optimizer is AdamW, with a rate of 0.012.

    Like: `skewed`
    """

    def __init__(self) -> None:
        super().__init__()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.012)


class Wide(Digits):
    """An MLP with one very wide hidden layer classifies digits.

    Data: 2,400 images of small MNIST
    Parameters: 5,280,580
    Optimizer: SGD, rate 0.02
    Schedule: warm-up, linear
    Steps: 300
    Batch: 8
    Metric: cross-entropy
    """

    batch, epochs, rows = 8, 1, 2400

    def __init__(self) -> None:
        super().__init__()
        self.images = self.images[: 2 * self.rows]
        self.labels = self.labels[: 2 * self.rows]
        self.model = _make_mlp(self.images.shape[1], 5_000_000 // self.images.shape[1], 10)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
