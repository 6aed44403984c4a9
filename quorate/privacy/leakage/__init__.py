"""Leakage: attacks that measure, and bounds that limit, how much an adversary can learn about the training data.

An attack is a function of a `View`, the adversary's prior knowledge, and a random stream. Its guesses are then compared
with the true data and reported as `Finding`s, each with the baseline that guessing alone would reach.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torch import Tensor

from quorate.core.layout import Layout
from quorate.tasks import Task


@dataclass(frozen=True)
class View:
    """The information that one party can observe in a federated round or a training step.

    Args:
        party: name of the observer, e.g. "server", "client 3" or "network".
        round: round index, counted from 0.
        parameters: (d,), the parameters at the start of local training.
        updates: (d,) each, the parameters before minus those after local training, keyed by sender, e.g. "client 3". If
            only the mean is visible, the key names the group, e.g. "10 clients".
        numbers: visible metadata such as `samples` and `steps`, with the same keys as `updates`. For a mean: the total
            number of samples and the mean number of steps.
        visible: (d,), mask that is 1 for the update entries that the party sees and 0 elsewhere; None: it sees all.
    """

    party: str
    round: int
    parameters: Tensor
    updates: Mapping[str, Tensor]
    numbers: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    visible: Tensor | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Knowledge:
    """The parts of the recipe that every participant knows, and that an adversary can therefore use.

    Args:
        task: the task, with its model and loss; its test data serve as public samples of the same kind.
        layout: layout of the flat parameter vector.
        lr: learning rate of the clients' steps, without momentum.
        batch: batch size of a local step; None: all of a client's samples.
        epochs: number of local training epochs.
    """

    task: Task
    layout: Layout
    lr: float
    batch: int | None = None
    epochs: int = 1


@dataclass(frozen=True)
class Finding:
    """The result of one attack on one target, with the chance baseline for comparison.

    Args:
        attack: name of the attack, as in the literature.
        party: the party that can carry out the attack; see `View`.
        target: the information under attack, e.g. "an image of client 3" or "membership of a training sample".
        measure: name and unit of the metric, e.g. "PSNR, dB" or "TPR at 1 % FPR".
        value: the attack's value of the metric.
        chance: the baseline: the value that guessing without the view reaches.
        low: lower end of the 95 % confidence interval; None if there is a single trial.
        high: upper end of the confidence interval.
        samples: recovered and true inputs, each (n, ...) in the shape of the model's inputs, for showing as images.
    """

    attack: str
    party: str
    target: str
    measure: str
    value: float
    chance: float
    low: float | None = None
    high: float | None = None
    samples: tuple[Tensor, Tensor] | None = field(default=None, repr=False)
