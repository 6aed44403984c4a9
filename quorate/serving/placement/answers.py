"""Evaluates a placed model on labelled samples: at its final output, and at each early exit."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any

import torch
from torch import Tensor

from quorate.core.normalizer import IGNORED
from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.serving.placement.activation_messages import encode_and_decode
from quorate.serving.placement.exits import ExitHead
from quorate.serving.placement.model_units import ModelUnits
from quorate.tasks import Data, class_dimension
from quorate.training.gradient import apply
from quorate.training.splitting.activations import Activations

_AT_ONCE = 250  # samples
_CONFIDENT = 1.645  # standard errors
_THRESHOLDS = [1 - 10 ** (-step / 20) for step in range(6, 120)]  # from 0.5 to 0.999999


@dataclass(frozen=True)
class Answers:
    """A model's results on n samples, at its final output and at each early exit.

    Args:
        right: (n,), each sample's correctly predicted labels, divided by the mean number of labels per sample, so that
            their mean is the accuracy.
        sure: (n,) by exit, the probability of the exit's most likely class.
        right_at: (n,) by exit, whether that class is right.
    """

    right: Tensor
    sure: Mapping[str, Tensor]
    right_at: Mapping[str, Tensor]

    def apply_exits(self, exits: Sequence[str], threshold: float) -> tuple[Tensor, list[float]]:
        """Return which answers are right (n,) if samples exit early at `threshold`.

        The fraction of samples that leave at each exit is also returned.
        """
        right, inside, shares = self.right.clone(), torch.ones(len(self.right), dtype=torch.bool), list[float]()
        for each in exits:
            leaves = inside & (self.sure[each] >= threshold)
            right[leaves] = self.right_at[each][leaves]
            inside &= ~leaves
            shares.append(float(leaves.double().mean()))
        return right, shares


def activations(
    units: ModelUnits, data: Data, indices: Tensor, exchange: Exchange, sent: Collection[int]
) -> Iterator[tuple[int, Activations, Tensor]]:
    """Yield the number of each unit, its output, and the targets, batch by batch; see `answer`.

    The next unit may change an output in place.
    """
    for x, y in _batches(data, indices):
        for number, output in _forward_units(units, x, exchange, sent):
            yield number, output, y


def _batches(data: Data, indices: Tensor) -> Iterator[tuple[Any, Tensor]]:
    """Yield inputs and targets."""
    for part in indices.split(_AT_ONCE):
        yield data.take(part, Rand(0), ("placement",))


@torch.no_grad()
def _forward_units(
    units: ModelUnits, x: Any, exchange: Exchange, sent: Collection[int]
) -> Iterator[tuple[int, Activations]]:
    """Run a batch through the units, yielding each unit's number and output; inputs of `sent` units pass the codec."""
    for number, unit in enumerate(units.modules.values()):
        if number in sent:
            x = encode_and_decode(exchange, x)
        x = apply(unit, x)
        yield number, x


def answer(
    units: ModelUnits,
    heads: Mapping[str, ExitHead],
    data: Data,
    indices: Tensor,
    exchange: Exchange,
    sent: Collection[int],
    ignored: float = IGNORED,
) -> Answers:
    """Evaluate the model and its early exits on the samples at `indices`.

    Args:
        heads: the exits' classifiers, by the name of the unit before them.
        exchange: encodes activations.
        sent: units whose input comes from another tier.
        ignored: the label that does not count.
    """
    right, sure, right_at = list[Tensor](), defaultdict[str, list[Tensor]](list), defaultdict[str, list[Tensor]](list)
    counts = list[Tensor]()
    for number, output, y in activations(units, data, indices, exchange, sent):
        name = units.names[number]
        if name in heads:
            probability, found = heads[name](output).softmax(dim=1).max(dim=1)
            sure[name].append(probability)
            right_at[name].append(((found == y) & (y.long() != ignored)).double())
        if number == len(units.names) - 1:
            assert isinstance(output, Tensor)
            is_right = (output.argmax(dim=class_dimension(output, y)) == y).reshape(len(y), -1)
            is_counted = (y.long() != ignored).reshape(len(y), -1)
            right.append((is_right & is_counted).double().sum(dim=1))
            counts.append(is_counted.double().sum(dim=1))
    joined = {name: torch.cat(each) for name, each in sure.items()}
    labels = float(torch.cat(counts).mean()) or 1.0
    return Answers(
        torch.cat(right) / labels, joined, {name: torch.cat(each) / labels for name, each in right_at.items()}
    )


def accuracy_loss_bound(before: Tensor, after: Tensor) -> float:
    """Return an upper confidence bound on the accuracy lost between two per-sample results (n,).

    It is the bound of a one-sided 95 % confidence interval, so that it holds for other samples too.
    """
    difference = before - after
    return float(difference.mean()) + _CONFIDENT * float(difference.std(correction=0)) / sqrt(len(difference))


def least_threshold(answers: Answers, exits: Sequence[str], before: Tensor, most: float) -> float | None:
    """Return the lowest exit threshold at and above which at most `most` accuracy is lost.

    Returns:
        None if there is none.
    """
    found = None
    for threshold in reversed(_THRESHOLDS):
        if accuracy_loss_bound(before, answers.apply_exits(exits, threshold)[0]) > most:
            break
        found = threshold
    return found
