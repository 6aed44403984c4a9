"""Computes the metrics of a constant baseline, with which a trained model is compared."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import IGNORED, unwrap_loss
from quorate.tasks import Data, accuracy, class_dimension, logits
from quorate.tasks.data.samples import subset
from quorate.training.metrics.accuracy import Accuracy
from quorate.training.metrics.evaluation import compute_output
from quorate.training.training import Training

_MOST = 500
_KNOWN_TARGETS = 1_000_000  # targets that are counted, at most
_READ = 2_000  # training samples whose labels are counted, if they are read one by one
_OF_PROBABILITIES = (functional.binary_cross_entropy, functional.mse_loss, functional.l1_loss)
_MOST_OUTPUTS = 20_000_000  # numbers
_RARE = 1e-4  # share of a class that no training sample has


@dataclass(frozen=True)
class Tested:
    """A sample of the test data, on which models and the constant baseline are evaluated.

    Args:
        x: (n, ...), inputs as the model takes them.
        y: (n, ...).
    """

    training: Training
    x: Any
    y: Tensor

    @classmethod
    def from_test_data(cls, training: Training) -> Tested:
        """Draw random test samples, at most as many as fit into one evaluation batch."""
        test, rand = training.task.test, training.rand.fold("diagnosis", "test")
        chosen = torch.randperm(len(test), generator=rand.generator())[: min(_MOST, training.evaluation_batch)]
        return cls(training, *test.take(chosen.sort().values, rand, ("diagnosis",)))

    @classmethod
    def from_training_data(cls, training: Training) -> Tested:
        """Draw random training samples, at most as many as fit into one evaluation batch."""
        rand, train = training.rand.fold("diagnosis", "train"), training.train
        chosen = torch.randperm(len(train), generator=rand.generator())[: min(_MOST, training.evaluation_batch)]
        x, y = train.take(chosen.sort().values, rand, ("diagnosis",))
        return cls(training, x, y.cpu())

    def first(self) -> Tested:
        """Return a `Tested` that holds only the first sample of the test data."""
        test = self.training.task.test
        return Tested(self.training, *test.take(torch.arange(1), self.training.rand, ("diagnosis",)))

    def outputs(self, parameters: Tensor) -> Any:
        """Return the model's outputs for parameters (d,)."""
        self.training.gradient.adopt(parameters[:])  # others may have used its module since
        return compute_output(self.training.gradient.objective, self.x, self.y, self.training.device)

    def measures(self, parameters: Tensor) -> dict[str, float]:
        """Evaluate the model with parameters (d,) on these samples, and return the metrics."""
        return self.training.measure_outputs(self.outputs(parameters), self.y)[0]

    @cached_property
    def guess(self) -> dict[str, float]:
        """The metrics of the constant baseline, which predicts the training data's class frequencies or mean target.

        They are computed on all test data, unless there are too many. If the task's accuracy is derived from its loss,
        only the accuracy is returned.
        """
        if self.training.task.guess is not None:
            return self.training.measure_outputs(self.training.task.guess(self.x), self.y.cpu())[0]
        one, task = self.first(), self.training.task
        returned = one.outputs(self.training.initial())
        outputs = logits(returned)
        metric = task.metrics.get("accuracy")
        if metric is accuracy and one.y.dim() > 1 and outputs.numel() != one.y.numel():
            metric = Accuracy(ignored=IGNORED)
        if isinstance(metric, Accuracy):
            return {"accuracy": one._majority_class_accuracy(metric)}
        if isinstance(returned, tuple):  # the loss would take rows of the guess for the model's several outputs
            return {}
        is_small = len(task.test) * outputs[0].numel() <= _MOST_OUTPUTS
        y = task.test.y if is_small and (task.test.in_memory or one.y.dim() == 1) else self.y
        if y.shape[1:] != one.y.shape[1:]:  # the sample's outputs don't show the shape of those of others
            return {}
        return self.training.measure_outputs(one._constant_outputs(outputs, y.cpu()), y.cpu())[0]

    def _majority_class_accuracy(self, metric: Accuracy) -> float:
        """Return the test accuracy of predicting the most frequent training class, per column for multi-label tasks."""
        task, known, count = self.training.task, list[Tensor](), 0
        train = task.train
        if not train.in_memory:
            order = torch.randperm(len(train), generator=self.training.rand.fold("diagnosis", "labels").generator())
            train = subset(train, order[:_READ])
        for labels in self._list_labels(metric, train):
            known.append(labels)
            if (count := count + labels.numel()) >= _KNOWN_TARGETS:
                break
        tested = list(self._list_labels(metric, task.test))
        if len({each.shape[1] for each in (*known, *tested)}) > 1:
            known, tested = ([each.reshape(-1, 1) for each in part] for part in (known, tested))
        if not count:
            return float("nan")
        return float((torch.cat(tested) == torch.cat(known).mode(dim=0).values).double().mean())

    def _list_labels(self, metric: Accuracy, data: Data) -> Iterator[Tensor]:
        """Yield, batch by batch, the labels that the accuracy counts: (k, 1), or (n, labels) for a multi-label task."""
        objective, device = self.training.gradient.objective, self.training.device
        like = None if metric.loss is None else compute_output(objective, self.x, self.y, device)
        for x, y in data.batches(self.training.evaluation_batch):
            if metric.loss is None:
                labels = metric.list_labels(y)
            elif isinstance(like, Tensor) and len(like) == 1 and y.shape[1:] == self.y.shape[1:]:
                labels = metric.predict(like.expand(len(y), *like.shape[1:]).contiguous(), y)[1]
            else:
                labels = metric.predict(compute_output(objective, x, y, device), y)[1]
            has_columns = metric.threshold is not None and y.dim() == 2 and labels.numel() == y.numel()
            yield labels.reshape(-1, y.shape[1] if has_columns else 1)

    def _constant_outputs(self, outputs: Tensor, y: Tensor) -> Tensor:
        """Return the constant baseline's outputs for targets y (n, ...).

        They are shaped like the example `outputs` of a model.
        """
        shape, train = (len(y), *outputs.shape[1:]), self.training.task.train
        targets = (
            train.y[:_KNOWN_TARGETS] if train.in_memory or y.dim() == 1 else Tested.from_training_data(self.training).y
        )
        function, _ = unwrap_loss(self.training.task.loss) or (None, None)
        if targets.is_floating_point() or outputs.numel() == self.y.numel():
            mean = targets.double().mean(dim=0 if targets.shape[1:] == y.shape[1:] else None)
            if function is functional.cross_entropy:
                mean = mean.clamp(min=_RARE).log()
            elif set(targets.unique().tolist()) <= {0, 1} and function not in _OF_PROBABILITIES:
                mean = mean.clamp(_RARE, 1 - _RARE).logit()
            return mean.to(outputs.dtype).expand(y.shape).reshape(shape)
        dimension = class_dimension(outputs, self.y)
        classes = outputs.shape[dimension]
        counts = torch.bincount(targets[(targets >= 0) & (targets < classes)], minlength=classes).double()
        frequencies = (counts / counts.sum()).clamp(min=_RARE).log().to(outputs.dtype)
        alone = [1] * outputs.dim()
        alone[dimension] = -1
        return frequencies.reshape(alone).expand(shape)
