"""Detect a model that is trained in evaluation mode, where a plain loop would have called `model.train()`."""

from __future__ import annotations

from dataclasses import replace

from torch import nn

from quorate.core.torch_internals import AnyBatchNorm, AnyDropout
from quorate.tasks import Task


def note_evaluation_mode(task: Task, model: nn.Module) -> Task:
    """Return the task, with a note added if part of its model trains in evaluation mode.

    Such a part trains without dropout or batch statistics.

    Modules keep the mode in which they were created, since the user may want a frozen part in evaluation mode. But
    `from_pretrained` of transformers returns a whole model in that mode.
    """
    name = next((name for name, module in model.named_modules() if _is_trained_in_evaluation_mode(module)), None)
    if name is None or task.pretrained:
        return task
    note = getattr(model, "_mode_note", None) or (
        f"{f'`{name}` of the model' if name else 'the model'} is trained in evaluation mode, as it was made: without"
        " dropout, and with fixed batch statistics. For training mode, call `model.train()` first;"
        " your own function can `return model.train()`"
    )
    return task if note in task.notes else replace(task, notes=[*task.notes, note])


def _is_trained_in_evaluation_mode(module: nn.Module) -> bool:
    """Return whether a trainable module and one of its batch norm or dropout layers are in evaluation mode."""
    if module.training or not any(each.requires_grad for each in module.parameters()):
        return False
    parts = [each for each in module.modules() if each is not module and not each.training]
    return any(isinstance(each, AnyBatchNorm) or (isinstance(each, AnyDropout) and each.p > 0) for each in parts)
