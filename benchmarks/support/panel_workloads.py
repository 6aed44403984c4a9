"""The panel on which the rule for rate and clock is judged: 30 small trainings, of which 10 have Adam's usual betas.

The rule was fitted on `FITTED`. `HELD_OUT` and `LATER` test it. A lower `metric` is better.

Reading: These 25 workloads and the five ordinary scripts form the
[panel](slow-links.md#is-the-model-as-good-with-any-optimizer), which varies the optimizer, the schedule and the loss.
Each learning rate is the best for one machine among rates that differ by factors of two. The two variants in the second
table each test one constant of the rule.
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


# The workloads on which the rule is fitted, besides the five ordinary workloads.


class Strips(OfDigits):
    """A GRU reads a digit in seven strips, and classifies it.

    Data: 50,000 images of small MNIST
    Parameters: 18,698
    Optimizer: RMSprop, rate 0.008, clipping
    Schedule: two drops
    Steps: 781
    Batch: 64
    Metric: cross-entropy
    """

    rate, clip = 8e-3, 1.0
    make_optimizer = torch.optim.RMSprop
    make_schedule = staticmethod(fall_twice)

    def make_model(self) -> nn.Module:
        return nn.ModuleList([nn.GRU(28, 64, batch_first=True), nn.Linear(64, 10)])

    def loss(self, rows: Rows) -> Tensor:
        _, states = self.model[0](self.images[rows].view(-1, 7, 28))
        return functional.cross_entropy(self.model[1](states[0]), self.labels[rows])


class Contrastive(OfDigits):
    """An MLP embeds two masked views of a digit, so that they find each other within a batch.

    Data: 50,000 images of small MNIST
    Parameters: 81,056
    Optimizer: Adam, rate 0.008
    Schedule: cosine
    Steps: 780
    Batch: 128
    Metric: contrastive cross-entropy
    """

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
    """An MLP with Fourier features fits the brightness of a picture.

    Data: 36,000 points of a picture of nine digits
    Parameters: 24,961
    Optimizer: Adam, rate 0.008
    Schedule: exponential
    Steps: 980
    Batch: 256
    Metric: mean squared error
    """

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
    """An LSTM predicts the next character.

    Data: 28,000 pieces of Shakespeare with 16 characters
    Parameters: 50,944
    Optimizer: SGD, rate 2, Nesterov momentum 0.9, clipping
    Schedule: warm-up, linear
    Steps: 875
    Batch: 32
    Metric: cross-entropy
    """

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
    """An MLP fills in the masked half of a digit's pixels.

    Data: 50,000 images of small MNIST
    Parameters: 88,836
    Optimizer: Adam, rate 0.004, betas (0.5, 0.999)
    Schedule: constant
    Steps: 781
    Batch: 64
    Metric: mean absolute error
    """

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
    """An MLP classifies digits.

    Data: 50,000 images of small MNIST
    Parameters: 43,018
    Optimizer: SGD, rate 0.8, no momentum
    Schedule: cosine
    Steps: 1,562
    Batch: 32
    Metric: cross-entropy
    """

    batch, rate = 32, 0.8
    make_optimizer = torch.optim.SGD
    make_schedule = CosineAnnealingLR

    def make_model(self) -> nn.Module:
        return make_mlp(196, 128, 128, 10)


class Spelling(OfText):
    """An MLP predicts a character from the six before it.

    Data: 128,000 pieces of Shakespeare
    Parameters: 30,976
    Optimizer: Lion, rate 0.002
    Schedule: warm-up, linear
    Steps: 1,000
    Batch: 128
    Metric: cross-entropy
    """

    batch, rows, rate = 128, 128_000, 2e-3
    length, stride = 7, 5
    make_optimizer = Lion

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), make_mlp(96, 128, 128))

    def loss(self, rows: Rows) -> Tensor:
        return functional.cross_entropy(self.model(self.text[rows, :-1]), self.text[rows, -1])


# Variants of these, which only a constant's case needs.


class LionClassifier(Classifier):
    """The optimizer is Lion, with a rate of 0.001.

    Like: `classifier`
    """

    rate = 1e-3
    make_optimizer = Lion


class HotClassifier(Classifier):
    """SGD has a momentum of 0.9, a warm-up with linear decay, and a rate of 0.25, over twice the best one.

    Like: `classifier`
    """

    rate = 0.25
    make_schedule = Workload.make_schedule

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        return torch.optim.SGD(parameters, rate, momentum=0.9)


# The held-out workloads. `Autoencoder` has also shaped the rule.


class Income(Tuned):
    """An MLP predicts a high income, and converges early.

    Data: 27,000 people of the Adult census data
    Parameters: 24,321
    Optimizer: Adagrad, rate 0.02
    Schedule: constant
    Steps: 843
    Batch: 32
    Metric: binary cross-entropy
    """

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
    """A bag of hashed words finds the intent of a bank's customer.

    Data: 8,500 questions of BANKING77
    Parameters: 35,373
    Optimizer: Lion, rate 0.016
    Schedule: cosine
    Steps: 795
    Batch: 32
    Metric: cross-entropy with smoothed labels
    """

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
    """An MLP recovers a digit from any level of noise, as in diffusion.

    Data: 50,000 images of small MNIST
    Parameters: 67,140
    Optimizer: Adafactor, rate 0.16
    Schedule: warm-up, linear
    Steps: 781
    Batch: 64
    Metric: mean squared error
    """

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
    """An MLP with BatchNorm and dropout classifies tiny photos, and overfits.

    Data: 10,000 images of CIFAR-10 with 8 x 8 pixels
    Parameters: 33,866
    Optimizer: SGD, rate 0.2, momentum 0.5, weight decay
    Schedule: two drops
    Steps: 624
    Batch: 64
    Metric: cross-entropy
    """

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
    """A CNN classifies digits.

    Data: 32,000 images of small MNIST
    Parameters: 21,790
    Optimizer: Adadelta, rate 8
    Schedule: exponential
    Steps: 1,000
    Batch: 32
    Metric: cross-entropy
    """

    batch, rows, rate = 32, 32_000, 8.0
    make_optimizer = torch.optim.Adadelta
    make_schedule = staticmethod(fall_exponentially)

    def make_model(self) -> nn.Module:
        layers = [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 12, 4, 2), nn.ReLU(), nn.Conv2d(12, 24, 3), nn.ReLU()]
        return nn.Sequential(*layers, nn.Flatten(), make_mlp(384, 48, 10))


class Cloze(OfText):
    """An MLP predicts a character from the six around it.

    Data: 60,000 pieces of Shakespeare
    Parameters: 20,960
    Optimizer: NAdam, rate 0.016
    Schedule: warm-up, linear
    Steps: 2,500
    Batch: 24
    Metric: cross-entropy
    """

    batch, rows, rate = 24, 60_000, 0.016
    length, stride = 7, 7
    make_optimizer = torch.optim.NAdam

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(128, 12), nn.Flatten(), make_mlp(72, 96, 128, activation=nn.GELU))

    def loss(self, rows: Rows) -> Tensor:
        text = self.text[rows]
        return functional.cross_entropy(self.model(text[:, [0, 1, 2, 4, 5, 6]]), text[:, 3])


class Ranking(Tuned):
    """Embeddings rank a film that a user has rated above a random one.

    Data: 90,000 ratings of MovieLens
    Parameters: 82,672
    Optimizer: RMSprop, rate 0.04, alpha 0.9
    Schedule: exponential
    Steps: 702
    Batch: 256
    Metric: pairwise logistic loss
    """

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
    """An MLP predicts three quantiles of two pixel rows from a digit's upper half.

    Data: 50,000 images of small MNIST
    Parameters: 17,652
    Optimizer: AdamW, rate 0.032, weight decay 0.1
    Schedule: warm-up, linear
    Steps: 390
    Batch: 256
    Metric: quantile loss
    """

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
    """An MLP gives a mixture of Gaussians for six projections of a digit's lower half.

    Data: 48,000 images of small MNIST
    Parameters: 28,904
    Optimizer: Adam, rate 0.001, clipping
    Schedule: constant
    Steps: 1,000
    Batch: 48
    Metric: negative log-likelihood
    """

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
    """A transformer layer classifies a digit from seven strips.

    Data: 19,200 images of small MNIST
    Parameters: 21,162
    Optimizer: AdamW8bit of bitsandbytes, rate 0.008, clipping
    Schedule: warm-up, linear
    Steps: 600
    Batch: 32
    Metric: cross-entropy
    """

    batch, rows, rate, clip = 32, 19_200, 8e-3, 1.0

    def make_model(self) -> nn.Module:
        layer = nn.TransformerEncoderLayer(32, 2, 128, 0.0, batch_first=True, norm_first=True)
        return nn.Sequential(nn.Unflatten(1, (7, 28)), nn.Linear(28, 32), layer, nn.Flatten(), make_mlp(224, 32, 10))

    def make_optimizer(self, parameters, rate: float) -> Optimizer:
        from bitsandbytes.optim import AdamW8bit  # which takes seconds

        return AdamW8bit(parameters, rate)


class Autoencoder(OfDigits):
    """An autoencoder of six layers, which ends far from convergence.

    Data: 50,000 images of small MNIST
    Parameters: 48,496
    Optimizer: Adamax, rate 0.032, betas (0.5, 0.9)
    Schedule: cosine
    Steps: 781
    Batch: 64
    Metric: binary cross-entropy
    """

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
    """A plain RNN predicts the next character. Its gradients are nearly always clipped.

    Data: 24,000 pieces of Shakespeare with 8 characters
    Parameters: 17,152
    Optimizer: SGD, rate 4, no momentum, clipping
    Schedule: two drops
    Steps: 1,000
    Batch: 24
    Metric: cross-entropy
    """

    batch, rows, rate, clip = 24, 24_000, 4.0, 0.25
    length, stride = 9, 33
    make_optimizer = torch.optim.SGD
    make_schedule = staticmethod(fall_twice)
    loss = Letters.loss

    def make_model(self) -> nn.Module:
        return nn.ModuleList([nn.Embedding(128, 24), nn.RNN(24, 64, batch_first=True), nn.Linear(64, 128)])


# Six further held-out workloads. `Student` has also shaped the rule.


class Segmenter(OfDigits):
    """A CNN with GroupNorm finds the strokes in a noisy digit.

    Data: 12,000 images of small MNIST
    Parameters: 1,465
    Optimizer: AdamW, rate 0.032
    Schedule: one cycle, also of the momentum
    Steps: 750
    Batch: 16
    Metric: Dice loss
    """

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
    """An MLP predicts the number of inked pixels in each lower row of a digit.

    Data: 50,000 images of small MNIST
    Parameters: 19,495
    Optimizer: SGD, rate 0.2, momentum 0.9, weight decay
    Schedule: cosine
    Steps: 1,041
    Batch: 48
    Metric: Poisson loss
    """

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
    """An MLP learns the class probabilities of a fixed random network.

    Data: 50,000 images of small MNIST
    Parameters: 26,420
    Optimizer: RAdam, rate 0.016
    Schedule: constant
    Steps: 1,040
    Batch: 96
    Metric: Kullback-Leibler divergence
    """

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
    """An MLP learns the velocity from noise to a digit's first 16 principal components.

    Data: 50,000 images of small MNIST
    Parameters: 12,592
    Optimizer: Adam, rate 0.032, betas (0.7, 0.99)
    Schedule: cosine
    Steps: 1,170
    Batch: 128
    Metric: mean squared error
    """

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
    """An MLP embeds digits so that those of one class are close.

    Data: 50,000 images of small MNIST
    Parameters: 34,512
    Optimizer: RMSprop, centered, rate 0.001
    Schedule: two drops
    Steps: 1,041
    Batch: 48
    Metric: triplet loss
    """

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
    """Two gated causal convolutions predict the next character.

    Data: 16,000 pieces of Shakespeare with 12 characters
    Parameters: 20,736
    Optimizer: Adagrad, rate 0.2, clipping
    Schedule: warm-up, linear
    Steps: 1,000
    Batch: 16
    Metric: cross-entropy
    """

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
