"""The panel on which the rule for rate and clock is judged: 30 small trainings, of which 10 have Adam's usual betas.

The rule was fitted on `FITTED`, and tested first on `HELD_OUT`, and then on `LATER`.
Each rate is the best for one machine on a grid of factors of two. A lower `metric` is better.
"""

from __future__ import annotations

import csv
import math
import zlib
from collections.abc import Callable
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LambdaLR, LRScheduler, MultiStepLR, OneCycleLR

from benchmarks.support import ordinary_workloads as ordinary
from benchmarks.support.figures import data_folder
from benchmarks.support.ordinary_workloads import DIGITS, LABELS, RATINGS, Rows, Workload, cut, read_mnist, shuffle
from benchmarks.support.second_machine_jobs import IMAGES, TEXT

CENSUS = "libsvm/a9a"
QUESTIONS = "banking77/train.csv"
FILES = (*ordinary.FILES, CENSUS, QUESTIONS)


class Lion(Optimizer):
    """Steps by the sign of a mix of gradient and momentum (Chen et al., NeurIPS 2023); PyTorch has no such class."""

    def __init__(self, params, lr: float, betas: tuple[float, float] = (0.9, 0.99)) -> None:
        super().__init__(params, {"lr": lr, "betas": betas})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            first, second = group["betas"]
            for each in group["params"]:
                momentum = self.state[each].setdefault("exp_avg", torch.zeros_like(each))
                each.sub_(momentum.lerp(each.grad, 1 - first).sign_(), alpha=group["lr"])
                momentum.lerp_(each.grad, 1 - second)


def keep_constant(optimizer: Optimizer, steps: int) -> LRScheduler:
    return LambdaLR(optimizer, lambda step: 1)


def fall_twice(optimizer: Optimizer, steps: int) -> LRScheduler:
    return MultiStepLR(optimizer, [steps * 6 // 10, steps * 9 // 10], 0.2)


def fall_exponentially(optimizer: Optimizer, steps: int) -> LRScheduler:
    return ExponentialLR(optimizer, 0.05 ** (1 / steps))


def make_mlp(*widths: int, activation: Callable[[], nn.Module] = nn.ReLU) -> nn.Sequential:
    layers = []
    for before, after in pairwise(widths):
        layers += [nn.Linear(before, after), activation()]
    return nn.Sequential(*layers[:-1])


class Tuned(Workload):
    """A workload whose class names its rate, and which builds its model and optimizer in that order."""

    rate: float
    epochs = 1

    def __init__(self) -> None:
        self.read()
        self.model = self.make_model()
        self.optimizer = self.make_optimizer(self.model.parameters(), self.rate)

    def read(self) -> None:
        raise NotImplementedError

    def make_model(self) -> nn.Module:
        raise NotImplementedError

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.Adam(parameters, rate)


class OfDigits(Tuned):
    """MNIST at half the resolution."""

    batch, rows = 64, 50_000

    def read(self) -> None:
        self.images = functional.avg_pool2d(read_mnist(DIGITS, 16).view(-1, 1, 28, 28) / 255, 2).flatten(1)
        self.labels = read_mnist(LABELS, 8).long()

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.images[rows]), self.labels[rows])

    def metric(self) -> Tensor:
        torch.manual_seed(0)  # some losses draw noise
        return self.loss(torch.arange(50_000, 55_000))


class OfText(Tuned):
    """Pieces of Shakespeare with `length` characters, which begin every `stride` characters."""

    length: int
    stride: int

    def read(self) -> None:
        self.text = cut((data_folder() / TEXT).read_bytes(), self.length, self.stride)

    def metric(self) -> Tensor:
        return self.loss(slice(-3000, None))


# The half on which the rule is fitted, besides the five ordinary workloads.


class Strips(OfDigits):
    """A GRU reads a digit in seven strips; RMSprop, clipping, and a rate that falls twice."""

    rate, clip = 8e-3, 1.0
    make_optimizer = torch.optim.RMSprop
    make_schedule = staticmethod(fall_twice)

    def make_model(self) -> nn.Module:
        return nn.ModuleList([nn.GRU(28, 64, batch_first=True), nn.Linear(64, 10)])

    def loss(self, rows: Rows) -> Tensor:
        _, states = self.model[0](self.images[rows].view(-1, 7, 28))
        return functional.cross_entropy(self.model[1](states[0]), self.labels[rows])


class Contrastive(OfDigits):
    """Two masked views of a digit find each other within a batch; Adam and a cosine."""

    batch, epochs, rate = 128, 2, 8e-3
    make_schedule = CosineAnnealingLR

    def make_model(self) -> nn.Module:
        return make_mlp(196, 192, 192, 32)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows[:1024]]
        first = functional.normalize(self.model(images * (torch.rand(images.shape) < 0.4)))
        second = functional.normalize(self.model(images * (torch.rand(images.shape) < 0.4)))
        return functional.cross_entropy(first @ second.T / 0.1, torch.arange(len(images)))


class Field(Tuned):
    """A network with Fourier features fits a picture; Adam and an exponential decay."""

    batch, epochs, rows, rate = 256, 7, 36_000, 8e-3
    make_schedule = staticmethod(fall_exponentially)

    def read(self) -> None:
        picture = read_mnist(DIGITS, 16)[: 9 * 784].view(3, 3, 28, 28).transpose(1, 2).reshape(1, 1, 84, 84) / 255
        generator = torch.Generator().manual_seed(0)
        places = torch.rand(40_000, 2, generator=generator) * 2 - 1
        self.values = functional.grid_sample(picture, places[None, None], align_corners=True).flatten()
        angles = places @ torch.randn(2, 32, generator=generator) * 12
        self.features = torch.cat([angles.sin(), angles.cos()], 1)

    def make_model(self) -> nn.Module:
        return make_mlp(64, 128, 128, 1)

    def loss(self, rows: Rows) -> Tensor:
        return functional.mse_loss(self.model(self.features[rows])[:, 0], self.values[rows])

    def metric(self) -> Tensor:
        return 1000 * super().metric()


class Letters(OfText):
    """An LSTM predicts characters; SGD with Nesterov's momentum, and clipping."""

    batch, rows, rate, clip = 32, 28_000, 2.0, 1.0
    length, stride = 17, 33

    def make_model(self) -> nn.Module:
        return nn.ModuleList([nn.Embedding(128, 32), nn.LSTM(32, 80, batch_first=True), nn.Linear(80, 128)])

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.SGD(parameters, rate, momentum=0.9, nesterov=True)

    def loss(self, rows: Rows) -> Tensor:
        states, _ = self.model[1](self.model[0](self.text[rows, :-1]))
        return functional.cross_entropy(self.model[2](states).flatten(0, 1), self.text[rows, 1:].flatten())


class Inpainter(OfDigits):
    """An MLP fills in masked pixels, with an absolute error; Adam with the betas of GANs, at a constant rate."""

    rate = 4e-3
    make_schedule = staticmethod(keep_constant)

    def make_model(self) -> nn.Module:
        return make_mlp(196, 160, 160, 196, activation=nn.LeakyReLU)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.Adam(parameters, rate, betas=(0.5, 0.999))

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        return 100 * functional.l1_loss(self.model(images * (torch.rand(images.shape) < 0.5)), images)


class Classifier(OfDigits):
    """An MLP classifies digits; SGD without momentum, and a cosine."""

    batch, rate = 32, 0.8
    make_optimizer = torch.optim.SGD
    make_schedule = CosineAnnealingLR

    def make_model(self) -> nn.Module:
        return make_mlp(196, 128, 128, 10)


class Spelling(OfText):
    """An MLP predicts a character from the six before it; Lion."""

    batch, rows, rate = 128, 128_000, 2e-3
    length, stride = 7, 5
    make_optimizer = Lion

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), make_mlp(96, 128, 128))

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.text[rows, :-1]), self.text[rows, -1])


# Variants of these, which only a constant's case needs.


class LionClassifier(Classifier):
    """The same with Lion."""

    rate = 1e-3
    make_optimizer = Lion


class HotClassifier(Classifier):
    """The same with momentum and a warm-up, at more than twice the best rate, which one machine bears."""

    rate = 0.25
    make_schedule = Workload.make_schedule

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.SGD(parameters, rate, momentum=0.9)


# The half on which it was tested first.


class Income(Tuned):
    """An MLP predicts a high income from the census, and converges early; Adagrad at a constant rate."""

    batch, rows, rate = 32, 27_000, 0.02
    make_optimizer = torch.optim.Adagrad
    make_schedule = staticmethod(keep_constant)

    def read(self) -> None:
        lines = [each.split() for each in (data_folder() / CENSUS).read_text().splitlines()]
        features = np.zeros((len(lines), 124), np.float32)
        for row, line in enumerate(lines):
            features[row, [int(each.partition(":")[0]) for each in line[1:]]] = 1
        self.features = torch.tensor(features)
        self.labels = torch.tensor([float(each[0] == "+1") for each in lines])

    def make_model(self) -> nn.Module:
        return make_mlp(124, 128, 64, 1)

    def loss(self, rows: Rows) -> Tensor:
        return functional.binary_cross_entropy_with_logits(self.model(self.features[rows])[:, 0], self.labels[rows])


class Questions(Tuned):
    """A bag of hashed words finds the intent of a bank's customer, with smoothed labels; Lion and a cosine."""

    batch, epochs, rows, rate = 32, 3, 8500, 0.016
    make_optimizer = Lion
    make_schedule = CosineAnnealingLR

    def read(self) -> None:
        with (data_folder() / QUESTIONS).open(newline="") as file:
            table = list(csv.DictReader(file))
        words = np.zeros((len(table), 24), np.int64)
        for row, each in enumerate(table):
            hashes = [1 + zlib.crc32(word.strip("?.,!").encode()) % 1023 for word in each["text"].lower().split()]
            words[row, : len(hashes)] = hashes[:24]
        labels = np.unique([each["category"] for each in table], return_inverse=True)[1]
        self.words = shuffle(torch.tensor(words))
        self.labels = shuffle(torch.tensor(labels))

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.EmbeddingBag(1024, 32, padding_idx=0), nn.LayerNorm(32), nn.Linear(32, 77))

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.words[rows]), self.labels[rows], label_smoothing=0.1)


class Denoiser(OfDigits):
    """An MLP recovers a digit from any level of noise, as in diffusion; Adafactor."""

    rate = 0.16
    make_optimizer = torch.optim.Adafactor

    def make_model(self) -> nn.Module:
        return make_mlp(197, 128, 128, 196, activation=nn.SiLU)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        level = torch.rand(len(images), 1)
        noisy = images + level * torch.randn_like(images)
        return 100 * functional.mse_loss(self.model(torch.cat([noisy, level], 1)), images)


class Thumbnails(Tuned):
    """An MLP with BatchNorm and dropout classifies tiny photos, and overfits; SGD with a momentum of 0.5."""

    batch, epochs, rows, rate = 64, 4, 10_000, 0.2
    make_schedule = staticmethod(fall_twice)

    def read(self) -> None:
        file = np.load(data_folder() / IMAGES)
        images = torch.tensor(np.concatenate([file["x_train"], file["x_test"]]))
        self.images = functional.avg_pool2d(images.permute(0, 3, 1, 2) / 64 - 2, 4).flatten(1)
        self.labels = torch.tensor(np.concatenate([file["y_train"], file["y_test"]])).long()

    def make_model(self) -> nn.Module:
        return nn.Sequential(
            nn.Linear(192, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.2), make_mlp(128, 64, 10)
        )

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.SGD(parameters, rate, momentum=0.5, weight_decay=5e-4)

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.images[rows]), self.labels[rows])


class Convolutions(OfDigits):
    """A CNN classifies digits; Adadelta and an exponential decay."""

    batch, rows, rate = 32, 32_000, 8.0
    make_optimizer = torch.optim.Adadelta
    make_schedule = staticmethod(fall_exponentially)

    def make_model(self) -> nn.Module:
        layers = [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 12, 4, 2), nn.ReLU(), nn.Conv2d(12, 24, 3), nn.ReLU()]
        return nn.Sequential(*layers, nn.Flatten(), make_mlp(384, 48, 10))


class Cloze(OfText):
    """An MLP predicts a character from those around it, in a long run with a small batch; NAdam."""

    batch, rows, rate = 24, 60_000, 0.016
    length, stride = 7, 7
    make_optimizer = torch.optim.NAdam

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(128, 12), nn.Flatten(), make_mlp(72, 96, 128, activation=nn.GELU))

    def loss(self, rows: Rows) -> Tensor:
        text = self.text[rows]
        return functional.cross_entropy(self.model(text[:, [0, 1, 2, 4, 5, 6]]), text[:, 3])


class Ranking(Tuned):
    """Embeddings rank a rated film above a random one; RMSprop with a short memory, and an exponential decay."""

    batch, epochs, rows, rate = 256, 2, 90_000, 0.04
    make_schedule = staticmethod(fall_exponentially)

    def read(self) -> None:
        table = shuffle(torch.tensor(np.loadtxt(data_folder() / RATINGS, delimiter=",", skiprows=1, usecols=(0, 1))))
        self.users = table[:, 0].unique(return_inverse=True)[1]
        self.films = table[:, 1].unique(return_inverse=True)[1]

    def make_model(self) -> nn.Module:
        model = nn.ModuleList([nn.Embedding(610, 8), nn.Embedding(9724, 8)])
        for each in model:
            nn.init.normal_(each.weight, std=0.1)
        return model

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.RMSprop(parameters, rate, alpha=0.9)

    def loss(self, rows: Rows) -> Tensor:
        films = self.films[rows]
        difference = self.model[1](films) - self.model[1](torch.randint_like(films, 9724))
        return -functional.logsigmoid((self.model[0](self.users[rows]) * difference).sum(1)).mean()

    def metric(self) -> Tensor:
        torch.manual_seed(0)
        return super().metric()


class Quantiles(OfDigits):
    """An MLP predicts three quantiles of a digit's lower half, in a short run with a large batch; AdamW."""

    batch, epochs, rate = 256, 2, 0.032

    def make_model(self) -> nn.Module:
        return make_mlp(98, 96, 3 * 28)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.AdamW(parameters, rate, weight_decay=0.1)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        levels = torch.tensor([[0.1], [0.5], [0.9]])
        errors = images[:, None, 112:140] - self.model(images[:, :98]).view(-1, 3, 28)
        return 100 * torch.maximum(levels * errors, (levels - 1) * errors).mean()


class Density(OfDigits):
    """An MLP gives a mixture of Gaussians for a digit's lower half; Adam with clipping, at a constant rate."""

    batch, rows, rate, clip = 48, 48_000, 1e-3, 5.0
    make_schedule = staticmethod(keep_constant)

    def read(self) -> None:
        super().read()
        projection = torch.randn(98, 6, generator=torch.Generator().manual_seed(0)) / 3
        self.targets = self.images[:, 98:] @ projection

    def make_model(self) -> nn.Module:
        return make_mlp(98, 96, 96, 8 * 13, activation=nn.Tanh)

    def loss(self, rows: Rows) -> Tensor:
        weights, means, log_scales = self.model(self.images[rows, :98]).view(-1, 8, 13).split([1, 6, 6], 2)
        errors = (self.targets[rows, None] - means) / log_scales.exp()
        log_densities = -(errors.square() / 2 + log_scales + math.log(2 * math.pi) / 2).sum(2)
        return -(log_densities + weights[..., 0].log_softmax(1)).logsumexp(1).mean()


class Attention(OfDigits):
    """A transformer layer classifies a digit from seven strips; the 8-bit AdamW of bitsandbytes, with clipping."""

    batch, rows, rate, clip = 32, 19_200, 8e-3, 1.0

    def make_model(self) -> nn.Module:
        layer = nn.TransformerEncoderLayer(32, 2, 128, 0.0, batch_first=True, norm_first=True)
        return nn.Sequential(nn.Unflatten(1, (7, 28)), nn.Linear(28, 32), layer, nn.Flatten(), make_mlp(224, 32, 10))

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        from bitsandbytes.optim import AdamW8bit  # which takes seconds

        return AdamW8bit(parameters, rate)


class Autoencoder(OfDigits):
    """A deep autoencoder, which is far from converging; Adamax with the betas of GANs, and a cosine."""

    rate = 0.032
    make_schedule = CosineAnnealingLR

    def make_model(self) -> nn.Module:
        return make_mlp(196, 96, 48, 12, 48, 96, 196, activation=nn.ELU)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.Adamax(parameters, rate, betas=(0.5, 0.9))

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        return 100 * functional.binary_cross_entropy_with_logits(self.model(images), images)


class Elman(OfText):
    """A plain RNN predicts characters; SGD without momentum, whose gradients are nearly always clipped."""

    batch, rows, rate, clip = 24, 24_000, 4.0, 0.25
    length, stride = 9, 33
    make_optimizer = torch.optim.SGD
    make_schedule = staticmethod(fall_twice)
    loss = Letters.loss

    def make_model(self) -> nn.Module:
        return nn.ModuleList([nn.Embedding(128, 24), nn.RNN(24, 64, batch_first=True), nn.Linear(64, 128)])


# Those that were written after the results of that half had changed the rule.


class Segmenter(OfDigits):
    """A CNN with GroupNorm finds the strokes in a noisy digit, with a Dice loss; AdamW, whose momentum cycles."""

    batch, rows, rate = 16, 12_000, 0.032

    def make_model(self) -> nn.Module:
        layers = [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 12, 3, padding=1), nn.GroupNorm(3, 12), nn.ReLU()]
        return nn.Sequential(*layers, nn.Conv2d(12, 12, 3, padding=1), nn.ReLU(), nn.Conv2d(12, 1, 1), nn.Flatten())

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.AdamW(parameters, rate, betas=(0.9, 0.95))

    def make_schedule(self, optimizer: Optimizer, steps: int) -> LRScheduler:
        return OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], total_steps=steps)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        found = self.model(images + 0.5 * torch.randn_like(images)).sigmoid()
        strokes = (images > 0.4).float()
        return (1 - 2 * (found * strokes).sum(1) / (found + strokes).sum(1)).mean()


class Counts(OfDigits):
    """An MLP predicts the ink in each lower row of a digit, with a Poisson loss; SGD with momentum, and a cosine."""

    batch, rate = 48, 0.2
    make_schedule = CosineAnnealingLR

    def make_model(self) -> nn.Module:
        return make_mlp(98, 96, 96, 7)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.SGD(parameters, rate, momentum=0.9, weight_decay=1e-4)

    def loss(self, rows: Rows) -> Tensor:
        images = self.images[rows]
        counts = (images[:, 98:] > 0.3).view(-1, 7, 14).sum(2).float()
        log_means = self.model(images[:, :98])
        return (log_means.exp() - counts + torch.xlogy(counts, counts) - counts * log_means).mean()


class Student(OfDigits):
    """An MLP learns the probabilities of a fixed random network; RAdam at a constant rate."""

    batch, epochs, rate = 96, 2, 0.016
    make_optimizer = torch.optim.RAdam
    make_schedule = staticmethod(keep_constant)

    def read(self) -> None:
        super().read()
        generator = torch.Generator().manual_seed(0)
        hidden = (self.images @ torch.randn(196, 256, generator=generator) / 4).relu()
        self.targets = (hidden @ torch.randn(256, 20, generator=generator) / 4).softmax(1)

    def make_model(self) -> nn.Module:
        return make_mlp(196, 96, 64, 20, activation=nn.GELU)

    def loss(self, rows: Rows) -> Tensor:
        predicted = self.model(self.images[rows]).log_softmax(1)
        return functional.kl_div(predicted, self.targets[rows], reduction="batchmean")


class Flow(OfDigits):
    """An MLP learns the velocity from noise to a digit's first 16 projections; Adam with a momentum of 0.7."""

    batch, epochs, rate = 128, 3, 0.032
    make_schedule = CosineAnnealingLR

    def read(self) -> None:
        super().read()
        centered = self.images - self.images.mean(0)
        self.points = centered @ torch.linalg.eigh(centered.T @ centered)[1][:, -16:] * 2

    def make_model(self) -> nn.Module:
        return make_mlp(17, 96, 96, 16, activation=nn.SiLU)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.Adam(parameters, rate, betas=(0.7, 0.99))

    def loss(self, rows: Rows) -> Tensor:
        points = self.points[rows]
        noise = torch.randn_like(points)
        time = torch.rand(len(points), 1)
        return functional.mse_loss(self.model(torch.cat([noise.lerp(points, time), time], 1)), points - noise)


class Triplets(OfDigits):
    """An MLP embeds digits by their class, with a margin; centered RMSprop, and a rate that falls twice."""

    batch, rate = 48, 1e-3
    make_schedule = staticmethod(fall_twice)

    def make_model(self) -> nn.Module:
        return make_mlp(196, 128, 64, 16)

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.RMSprop(parameters, rate, centered=True)

    def loss(self, rows: Rows) -> Tensor:
        points = functional.normalize(self.model(self.images[rows])).view(-1, self.batch, 16)
        labels = self.labels[rows].view(-1, self.batch)
        similarities = points @ points.mT
        are_same = labels[:, :, None] == labels[:, None]
        counted = are_same[..., None] & ~are_same[:, :, None]
        return (similarities[:, :, None] - similarities[..., None] + 0.5).relu()[counted].mean()

    def metric(self) -> Tensor:
        return 100 * self.loss(torch.arange(50_000, 54_800))


class Gated(OfText):
    """Gated causal convolutions predict characters; Adagrad with a warm-up, and clipping."""

    batch, rows, rate, clip = 16, 16_000, 0.2, 1.0
    length, stride = 13, 33
    make_optimizer = torch.optim.Adagrad

    def make_model(self) -> nn.Module:
        layers = []
        for _ in range(2):
            layers += [nn.ConstantPad1d((2, 0), 0.0), nn.Conv1d(32, 64, 3), nn.GLU(1)]
        return nn.ModuleList([nn.Embedding(128, 32), nn.Sequential(*layers, nn.Conv1d(32, 128, 1))])

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model[1](self.model[0](self.text[rows, :-1]).mT), self.text[rows, 1:])


FITTED = (
    *(ordinary.Ratings, ordinary.Images, ordinary.Vae, ordinary.Pretraining, ordinary.Finetuning),
    *(Strips, Contrastive, Field, Letters, Inpainter, Classifier, Spelling),
)
HELD_OUT = (
    *(Income, Questions, Denoiser, Thumbnails, Convolutions, Cloze),
    *(Ranking, Quantiles, Density, Attention, Autoencoder, Elman),
)
LATER = (Segmenter, Counts, Student, Flow, Triplets, Gated)
