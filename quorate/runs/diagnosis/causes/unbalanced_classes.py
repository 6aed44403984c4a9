"""A model that always predicts the most frequent class."""

from __future__ import annotations

import torch

from quorate.runs.diagnosis.evidence import AT_CHANCE, Evidence, Finding
from quorate.tasks import logits
from quorate.training.accuracy import Accuracy

PLACE = 85
_FREQUENT, _CONSTANT = 0.7, 0.99


def unbalanced_classes(evidence: Evidence) -> Finding | None:
    """Find constant predictions where one class is frequent."""
    classes, tested, parameters = evidence.classes, evidence.tested, evidence.parameters
    if classes is None or tested is None or not isinstance(parameters, torch.Tensor) or evidence.own_skill > AT_CHANCE:
        return None
    counts = torch.bincount(classes).double()
    share, most = float(counts.max() / counts.sum()), int(counts.argmax())
    outputs = logits(tested.outputs(parameters))
    predicted = (outputs.reshape(-1) > 0).long() if outputs.numel() == len(outputs) else outputs.argmax(dim=-1)
    if isinstance(metric := tested.training.task.metrics.get("accuracy"), Accuracy):
        predicted = metric.predict(tested.outputs(parameters), tested.y)[0]
    if share < _FREQUENT or float((predicted == most).double().mean()) < _CONSTANT:
        return None
    return Finding(
        f"{share:.0%} of the samples are of class {most}, and the model always predicts that one",
        "No other learning rate that was tried changes this, so the inputs say little about the rare classes.",
        "weight the rare classes in the loss, and judge the model by `auc` or `f1` in place of accuracy",
    )
