"""Evaluation of a model on each client's own test data, on which no client has trained.

A client's own test data are the first of these that exist: samples that it holds out of training (`held_out`);
the test samples of its keys, if it has all training samples of these keys (its speaker, its hospital); the common
test samples, each class weighted by the client's share of it, which suits clients that differ in labels only.

Source of the measures: Li, Sanjabi, Beirami and Smith, "Fair resource allocation in federated learning", ICLR 2020,
section 4 (mean, worst and best tenth, variance).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.metrics import higher_is_better
from quorate.core.normalizer import compute_normalizer
from quorate.core.prng import Rand
from quorate.tasks import Data, Task, own_loss
from quorate.tasks.data.validation import choose_table_rows
from quorate.training.gradient import TaskError
from quorate.training.metrics.evaluation import compute_output, outputs_on
from quorate.training.metrics.measurement import LOSS, measure_pieces
from quorate.training.training import Training

How = Literal["held out", "keys", "labels", "all"]

TENTH = 10
_READ = 256  # samples at once
MOST_CLASSES = 1000
"""With more distinct labels than this, the targets are treated as regression values, not as classes."""


class ClientTestData(NamedTuple):
    """A client's own test data.

    Args:
        how: the kind of test data (see the module's docstring); "all": the unweighted common test data, as a fallback.
        positions: (n,) indices into the training data if they are held out, else into the test data; empty if `shares`
            are given.
        shares: (classes,) the client's label distribution over the tested classes; it sums to 1.
    """

    how: How
    positions: Tensor
    shares: Tensor | None = None


def split(shard: Tensor, share: float, client: int, rand: Rand) -> tuple[Tensor, Tensor]:
    """Randomly split a client's samples into training and test samples, keeping their order.

    Args:
        shard: (n,) indices of the client's samples.
        share: fraction to hold out, in [0, 1); above 0, at least one sample is held out, but never all.
        client: the client's number.
        rand: the run's random stream.
    """
    n = len(shard)
    count = min(n - 1, max(1, round(share * n))) if share > 0 and n else 0
    if count == 0:
        return shard, shard[:0]
    chosen = torch.zeros(n, dtype=torch.bool)
    chosen[torch.randperm(n, generator=rand.fold("held out", client).generator())[:count]] = True
    return shard[~chosen], shard[chosen]


def split_validation(
    shard: Tensor, share: float, client: int, rand: Rand, origins: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Split a client's training samples into training and validation samples; see `split`.

    Args:
        origins: (n, k) the person behind each training sample, if the site knows. A person's samples stay together.
    """
    rand = rand.fold("validation")
    if origins is None or not len(shard):
        return split(shard, share, client, rand)
    numbers = dict[int, int]()  # by first appearance, so that people with one sample each are divided as samples are
    people = torch.tensor([numbers.setdefault(each, len(numbers)) for each in origins[shard, 0].tolist()])
    is_held = torch.isin(people, split(torch.arange(len(numbers)), share, client, rand)[1])
    return shard[~is_held], shard[is_held]


def split_samples(task: Task, shard: Tensor, share: float, client: int, rand: Rand) -> tuple[Tensor, Tensor]:
    """Split a client's samples into training and held-out test samples, respecting the task's tables; see `split`.

    The rows of a table are stratified, and those of one person stay together. A client that has test rows of its own
    from the same table is tested on these, and holds out no further ones.
    """
    if not share or task.records is None or task.records.splitter is None:
        return split(shard, share, client, rand)
    if task.records.splitter.replaces_held_out and _has_own_test_rows(task, shard):
        return shard, shard[:0]
    return _split_rows(task, shard, share, "held_out") or split(shard, share, client, rand)


def split_validation_samples(task: Task, shard: Tensor, share: float, client: int, rand: Rand) -> tuple[Tensor, Tensor]:
    """Divide a client's training samples of a task into those that it trains on, and validation samples."""
    found = _split_rows(task, shard, share, "validation")
    return found or split_validation(shard, share, client, rand, task.train.origins)


def _split_rows(task: Task, shard: Tensor, share: float, name: str) -> tuple[Tensor, Tensor] | None:
    """Return the kept and the held-out rows of a table; None for other tasks, and for samples of an attack."""
    if not len(shard) or int(shard.max()) >= len(task.train):
        return None
    try:
        is_held = choose_table_rows(task, shard, share, name)
    except DataError:  # the client has a single person
        return shard, shard[:0]
    return None if is_held is None else (shard[~is_held], shard[is_held])


def _has_own_test_rows(task: Task, shard: Tensor) -> bool:
    """Return whether a client has all training rows of its owners, and these have test rows."""
    train, test = task.train.key, task.test.key
    if train is None or test is None or not len(shard) or int(shard.max()) >= len(train):
        return False
    owners = train[shard].unique()
    return int(torch.isin(train, owners).sum()) == len(shard) and bool(torch.isin(test, owners).any())


class ClientEvaluator:
    """Evaluates models on clients' own test data, by the task's `accuracy` if it has one, else by its loss.

    Args:
        training: the task's model and data; a real client has only its own data.
        held_out: fraction of each client's samples that is excluded from training; 1: all of them are scored.
    """

    def __init__(self, training: Training, held_out: float = 0.0) -> None:
        """Choose the metric (accuracy if the task has it, else loss), and index test samples by key and class."""
        task = training.task
        self._training, self._held_out = training, held_out
        self.name = "accuracy" if "accuracy" in task.metrics else "loss"
        """Name of the metric."""
        self.rises = bool(higher_is_better(self.name))
        """Whether a higher metric is better."""
        self._measure: Callable[[Tensor, Tensor], Any] = task.metrics[self.name] if self.rises else task.loss
        if not self.rises and task.tokens and "perplexity" in task.metrics:
            # The targets weigh tokens for a whole data set; a part of it has its own number of tokens.
            self._measure = lambda output, y: math.log(task.metrics["perplexity"](output, y))
        self._keys = _TestSamplesByKey(task.train, task.test)
        self._classes, self._of_train, self._of_test = _index_classes(task.train, task.test)
        self._tested = torch.bincount(self._of_test, minlength=self._classes) > 0 if self._classes else None

    def find_test_data(self, client: int, shard: Tensor) -> ClientTestData:
        """Return a client's own test data.

        Args:
            shard: (n,) indices of the client's samples in the training data, including those that are held out.
        """
        if self._held_out == 1:
            return ClientTestData("held out", shard)
        task = self._training.task
        _, held = split_samples(task, shard, self._held_out, client, self._training.rand)
        is_replaced = task.records is not None and task.records.splitter is not None and not len(held)
        if self._held_out and not (is_replaced and _has_own_test_rows(task, shard)):
            return ClientTestData("held out", held)
        positions = self._keys.find_test_indices(shard)
        if positions is not None:
            return ClientTestData("keys", positions)
        if self._tested is not None and self.rises:
            counts = torch.bincount(self._of_train[shard], minlength=self._classes).double()
            counts *= self._tested
            return ClientTestData("labels", shard[:0], counts / counts.sum())
        return ClientTestData("all", torch.arange(len(self._training.task.test)))

    def values(self, parameters: Tensor, owns: Sequence[ClientTestData]) -> list[float | None]:
        """Evaluate one model on the test data of many clients; None for a client without any.

        The model is applied to the common test data once, whatever the number of clients.

        Args:
            parameters: (d,) the model's parameters.
        """
        training, test = self._training, self._training.task.test
        in_memory = test.in_memory and training.train.in_memory and not training.train._is_ragged
        if training.own_code is not None and not (training.task.has_loss and len(test)):
            return self._evaluate_separately(parameters, owns)
        if not in_memory or training.task.loss is own_loss or not self._returns_one_tensor:
            return self._evaluate_separately(parameters, owns)
        held = [each.positions for each in owns if each.how == "held out"]
        positions = torch.cat(held) if held else torch.empty(0, dtype=torch.int64)
        pieces: Iterator[tuple[Tensor, Tensor]] = iter([(positions, positions)] * len(held))
        if len(positions):  # a model may not take a batch without samples
            seen = training.outputs(parameters, training.train.x[positions]), training.task.train.y[positions]
            pieces = iter(zip(*(part.split([len(each) for each in held]) for part in seen), strict=True))
        outputs = training.outputs(parameters, test.x) if len(held) < len(owns) else test.y[:0]
        by_class: list[float | None] | None = None
        whole: float | None = None
        found: list[float | None] = []
        for own in owns:
            if own.how == "held out":
                output, y = next(pieces)
                found.append(self._compute_metric(output, y))
            elif own.how == "labels" and own.shares is not None:
                by_class = self._metric_by_class(outputs) if by_class is None else by_class
                found.append(_weigh_classes(own.shares, by_class))
            elif own.how == "all":
                whole = self._compute_metric(outputs, test.y) if whole is None else whole
                found.append(whole)
            else:
                found.append(self._compute_metric(outputs[own.positions], test.y[own.positions]))
        return found

    @cached_property
    def _returns_one_tensor(self) -> bool:
        """Whether the model's output can be indexed by samples; a loss may also need several tensors, or an object."""
        training = self._training
        with training.gradient.isolate(training.initial()):
            output = compute_output(training.gradient.objective, training.train.x[:1], device=training.device)
        return isinstance(output, Tensor)

    def _evaluate_separately(self, parameters: Tensor, owns: Sequence[ClientTestData]) -> list[float | None]:
        """Evaluate a model on each client's test data separately, for lazily read data or models that need the targets.

        The model is applied to the common test data only once.
        """
        task, found = self._training.task, list[float | None]()
        by_class: list[float | None] | None = None
        whole: float | None = None
        for own in owns:
            if own.how == "held out":
                found.append(self._evaluate_on(parameters, self._training.train, own.positions))
            elif own.how == "labels" and own.shares is not None:
                if by_class is None:
                    classes = [(self._of_test == number).nonzero()[:, 0] for number in range(self._classes)]
                    by_class = [self._evaluate_on(parameters, task.test, positions) for positions in classes]
                found.append(_weigh_classes(own.shares, by_class))
            elif own.how == "all":
                whole = self._evaluate_on(parameters, task.test, own.positions) if whole is None else whole
                found.append(whole)
            else:
                found.append(self._evaluate_on(parameters, task.test, own.positions))
        return found

    def _evaluate_on(self, parameters: Tensor, data: Data, positions: Tensor) -> float | None:
        """Return the model's metric on the samples of `data` at `positions`; None if there are none."""
        if not len(positions):
            return None
        training, name = self._training, self.name if self.rises else LOSS
        if training.own_code is not None and not training.task.has_loss:
            return training.own_code.evaluate(parameters, data, positions).get(name)
        parts = positions.split(min(_READ, training.evaluation_batch))
        batches = (batch for part in parts for batch in data.take_for_evaluation(part))
        training.gradient.adopt(parameters)
        pieces = outputs_on(training.gradient.objective, ((x, y.cpu()) for x, y in batches), training.device)
        values, problems = measure_pieces(
            {name: self._measure}, pieces, data, exact=not training.task.rules.before_0_10
        )
        if problems:
            raise TaskError(f"the evaluation on a client's test data failed: {problems[name]}")
        targets = (y for part in parts for _, y in data.take_for_evaluation(part))
        return None if math.isnan(values[name]) and self._has_no_labels(targets) else values[name]

    def _compute_metric(self, output: Tensor, y: Tensor) -> float | None:
        """Return the metric for the given outputs and targets; None if they are empty, or all labels are ignored."""
        if not len(y):
            return None
        value = float(self._measure(output, y))
        return None if math.isnan(value) and self._has_no_labels([y]) else value

    def _has_no_labels(self, targets: Iterable[Tensor]) -> bool:
        """Return whether a NaN metric is explained by all labels being ignored, rather than by a diverged model."""
        model = self._training.gradient.objective.model
        return self.rises or all(compute_normalizer(self._training.task.loss, y, model) == 0 for y in targets)

    def _metric_by_class(self, outputs: Tensor) -> list[float | None]:
        """Return the metric on each class's test samples; None for a class that has none, or is ignored."""
        y = self._training.task.test.y
        return [
            self._compute_metric(outputs[chosen], y[chosen])
            for chosen in (self._of_test == c for c in range(self._classes))
        ]

    def labels(self, shard: Tensor) -> list[int] | None:
        """Return the number of training samples of each class that a client has; None if there are no classes."""
        if not self._classes:
            return None
        counts: list[int] = torch.bincount(self._of_train[shard], minlength=self._classes).tolist()
        return counts


def _weigh_classes(shares: Tensor, by_class: Sequence[float | None]) -> float | None:
    """Return the mean of the per-class metrics, weighted by `shares` (classes,), skipping classes without a metric."""
    is_known = torch.tensor([each is not None for each in by_class])
    if shares[~is_known].any():
        shares = shares * is_known / shares[is_known].sum()
    value = float(shares @ torch.tensor([each or 0.0 for each in by_class], dtype=torch.float64))
    return value if math.isfinite(value) else None


class _TestSamplesByKey:
    """The test samples of each key, for clients that have all training samples of their keys."""

    def __init__(self, train: Data, test: Data) -> None:
        """Count the training samples of each key and sort the test samples by key, if both sets have keys."""
        self._key = None if test.key is None else train.key
        if self._key is None or test.key is None:
            return
        self._known, counts = self._key.unique(return_counts=True)
        self._counts = counts
        self._order = test.key.argsort(stable=True)
        self._sorted = test.key[self._order]

    def find_test_indices(self, shard: Tensor) -> Tensor | None:
        """Return the sorted indices of the test samples with a shard's keys; None if another client shares a key."""
        if self._key is None:
            return None
        keys, counts = self._key[shard].unique(return_counts=True)
        if not torch.equal(counts, self._counts[torch.searchsorted(self._known, keys)]):
            return None
        first, last = torch.searchsorted(self._sorted, keys), torch.searchsorted(self._sorted, keys, right=True)
        ranges = [self._order[a:b] for a, b in zip(first.tolist(), last.tolist(), strict=True)]
        return torch.cat(ranges).sort().values if ranges else None


def _index_classes(trained: Data, tested: Data) -> tuple[int, Tensor, Tensor]:
    """Return the number of classes, and the class index of each training and test sample; (0, ...) without classes."""
    for data in (trained, tested):
        if len(data) and data.take(torch.arange(1), Rand(0), ("targets",))[1].dim() != 1:
            return 0, torch.empty(0), torch.empty(0)
    train, test = trained.y, tested.y
    labels, numbers = torch.cat([train, test]).unique(return_inverse=True)
    if len(labels) > MOST_CLASSES or not torch.equal(labels, labels.round()):
        return 0, train[:0], test[:0]
    return len(labels), numbers[: len(train)], numbers[len(train) :]


def spread(values: Sequence[float], rises: bool = True) -> dict[str, float]:
    """Summarise the distribution of a metric over clients.

    Args:
        values: one value per client, at least one.
        rises: whether higher is better.

    Returns:
        `clients`, `mean`, `deviation` (standard deviation of these clients), and `worst_decile` and `best_decile`, the
        means of the worst and the best tenth of the clients (rounded up).
    """
    ordered = sorted(values, reverse=not rises)
    tenth = math.ceil(len(ordered) / TENTH)
    mean = sum(ordered) / len(ordered)
    return {
        "clients": len(ordered),
        "mean": mean,
        "deviation": math.sqrt(sum((value - mean) ** 2 for value in ordered) / len(ordered)),
        "worst_decile": sum(ordered[:tenth]) / tenth,
        "best_decile": sum(ordered[-tenth:]) / tenth,
    }
