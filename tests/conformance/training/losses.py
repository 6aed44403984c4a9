"""Losses as scripts write them, each with a tiny model and data on which parts of a batch differ in their labels."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn
from torch.nn import functional as F

from quorate.tasks import Data, Task, own_loss

SAMPLES, LENGTH, CLASSES, PAD = 12, 5, 4, 0
WEIGHT = torch.tensor([1.0, 7.0, 0.5, 2.0], dtype=torch.float64)
LENGTHS = torch.tensor([5, 0, 0, 0, 1, 0, 4, 0, 0, 5, 0, 2])


def layers():
    """Map (n, length, 3) to (n, length, classes); the parameters are the same in each call."""
    model = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, CLASSES)).double()
    generator = torch.Generator().manual_seed(1)
    for each in model.parameters():
        each.data = torch.randn(each.shape, generator=generator, dtype=torch.float64) / 2
    return model


class WithLoss(nn.Module):
    """It computes its loss itself, as nanoGPT does."""

    def __init__(self, loss):
        super().__init__()
        self.layers, self.loss = layers(), loss

    def forward(self, x, targets=None):
        logits = self.layers(x)
        return logits, None if targets is None else self.loss(logits, targets)


def tensors(kind):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(SAMPLES, LENGTH, 3, generator=generator, dtype=torch.float64)
    labels = torch.randint(1, CLASSES, (SAMPLES, LENGTH), generator=generator)
    numbers = torch.randn(SAMPLES, LENGTH, CLASSES, generator=generator, dtype=torch.float64)
    kept = torch.arange(LENGTH) < LENGTHS[:, None]
    return {
        "classes": (x[:, 0], labels[:, 0]),
        "some classes": (x[:, 0], labels[:, 0].where(kept[:, 0], -100)),
        "soft": (x[:, 0], numbers[:, 0].softmax(1)),
        "numbers": (x, numbers),
        "all tokens": (x, labels),
        "tokens": (x, labels.where(kept, -100)),
        "padded": (x, labels.where(kept, PAD)),
    }[kind]


def flat(output, y, **options):
    return F.cross_entropy(output.view(-1, CLASSES), y.view(-1), **options)


def masked(output, y, count=lambda mask: mask.sum()):
    mask = (y != PAD).view(-1).double()
    return (flat(output, y, reduction="none") * mask).sum() / count(mask)


def shifted(output, y):
    return flat(output[:, :-1].contiguous(), y[:, 1:].contiguous())


def two_terms(output, y):
    loss = flat(output, y)
    loss += 0.3 * output.square().mean()
    return loss


def two_heads(output, y):
    return torch.stack([flat(output, y), flat(output[:, :2].contiguous(), y[:, :2].contiguous(), weight=WEIGHT)]).mean()


def branching(output, y):
    if not (y != PAD).any():
        return output.sum() * 0
    return F.cross_entropy(output[y != PAD], y[y != PAD])


def in_place(output, y):
    loss = flat(output, y, reduction="sum")
    loss /= max(1, (y != -100).sum().item())
    return loss


def declared(output, y):
    return flat(output, y, reduction="sum") * (1 / (y != -100).sum().double())


declared.normalizer = lambda y: (y != -100).sum()

LOSSES = {
    "cross_entropy": ("classes", F.cross_entropy),
    "ignored": ("some classes", F.cross_entropy),
    "class weights": ("classes", nn.CrossEntropyLoss(WEIGHT)),
    "weights, smoothing, ignored": ("some classes", nn.CrossEntropyLoss(WEIGHT, label_smoothing=0.1)),
    "nll": ("classes", partial(F.nll_loss, weight=WEIGHT, ignore_index=2)),
    "soft targets": ("soft", nn.CrossEntropyLoss(WEIGHT)),
    "pos_weight": ("soft", nn.BCEWithLogitsLoss(pos_weight=WEIGHT)),
    "sum": ("some classes", nn.CrossEntropyLoss(reduction="sum")),
    "batchmean": ("soft", lambda output, y: F.kl_div(output.log_softmax(1), y, reduction="batchmean")),
    "own mean": ("numbers", lambda output, y: ((output - y) ** 2).mean()),
    "own sum": ("numbers", lambda output, y: ((output - y) ** 2).sum() / 100),
    "sum by len": ("numbers", lambda output, y: F.mse_loss(output, y, reduction="sum") / len(y)),
    "sum times fraction": ("numbers", lambda output, y: (output - y).abs().sum() * (1 / len(y))),
    "mean, then sum": ("numbers", lambda output, y: ((output - y) ** 2).mean(0).sum()),
    "weighted mse": ("numbers", lambda output, y: F.mse_loss(output, y, weight=y.abs())),
    "selected numbers": ("numbers", lambda output, y: (output - y)[y > 1.5].abs().mean()),
    "all tokens": ("all tokens", flat),
    "tokens": ("tokens", flat),
    "transposed": ("tokens", lambda output, y: nn.CrossEntropyLoss()(output.transpose(1, 2), y)),
    "padded": ("padded", partial(flat, ignore_index=PAD)),
    "masked_fill": ("padded", lambda output, y: flat(output, y.masked_fill(y == PAD, -100))),
    "shifted": ("tokens", shifted),
    "masked mean": ("padded", masked),
    "clamped count": ("padded", partial(masked, count=lambda mask: mask.sum().clamp(min=1))),
    "count in place": ("tokens", in_place),
    "branching": ("padded", branching),
    "two terms": ("tokens", two_terms),
    "two heads": ("tokens", two_heads),
    "declared": ("tokens", declared),
    "in the model": ("tokens", own_loss),
    "two terms in the model": ("tokens", own_loss),
}
"""The kind of data and the loss, by name."""
PROPORTIONAL = [
    *("cross_entropy", "soft targets", "pos_weight", "batchmean", "own mean", "sum by len", "sum times fraction"),
    *("mean, then sum", "all tokens"),
]
"""Those that are a mean over the samples."""


def task(name: str, lazy: bool = False, l2: float = 0.0):
    kind, loss = LOSSES[name]
    model = partial(WithLoss, two_terms if name.startswith("two") else flat) if loss is own_loss else layers
    data = Data(*tensors(kind))
    return Task(model, loss, torch.utils.data.StackDataset(data.x, data.y) if lazy else data, data, l2=l2)


def by_number(number: int, lazy: bool = False, l2: float = 0.0):
    """The task for a recipe, in which `name` is taken."""
    return task(list(LOSSES)[number], lazy, l2)


def plain_loop(name, steps, lr, l2=0.0):
    """Return the state and the losses of gradient descent on all samples."""
    given = task(name)
    model, x, y, losses = given.model(), given.test.x, given.test.y, []
    optimizer = torch.optim.SGD(model.parameters(), lr)
    for _ in range(steps):
        loss = model(x, y)[1] if given.loss is own_loss else given.loss(model(x), y)
        loss = loss + l2 / 2 * sum(each.square().sum() for each in model.parameters())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return model.state_dict(), losses
