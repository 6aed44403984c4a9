"""Builds a task's model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.core.global_generators import seed_temporarily
from quorate.tasks.data.placement import find_gpu
from quorate.training.model_size import SMALLER, limit_parameters
from quorate.training.task_errors import TaskError, describe_exception

_TOO_LARGE = (
    "allocate memory",
    "size calculation overflowed",
    "integer multiplication overflow",
)  # in PyTorch's errors


def build_model(model: Callable[[], Any]) -> nn.Module:
    """Call a task's model factory, and return the new model on the CPU.

    Raises:
        TaskError: if the factory fails, or does not return an `nn.Module`.
    """
    found = _call_factory(model)
    gpu = find_gpu(found)
    if gpu is None:
        return found
    # Its weights may come from the GPU's generator, which the caller has not seeded: each worker would have others.
    del found
    with seed_temporarily(torch.initial_seed(), gpu):
        return _call_factory(model).to("cpu")


def _call_factory(model: Callable[[], Any]) -> nn.Module:
    """Build a model on the device that its factory chooses."""
    try:
        with limit_parameters():
            found = model()
    except QuorateError:
        raise
    except Exception as error:
        if isinstance(error, MemoryError) or any(each in str(error) for each in _TOO_LARGE):
            raise TaskError("the model can't be made: it does not fit into this machine's memory", SMALLER) from error
        raise TaskError(f"the model can't be made: {describe_exception(error)}") from error
    if not isinstance(found, nn.Module):
        raise TaskError(f"the task's model must be a torch.nn.Module, got {type(found).__name__}")
    if any(hasattr(each, "peft_config") for each in found.modules()):
        from quorate.tasks.models.adapters import store_adapters_only

        store_adapters_only(found)
    return found
