"""Count the size of a model's weights, and reject a model that can't fit into memory while it is being built.

A layer registers a parameter before it initialises it, and until then the operating system has not committed its
memory.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy

from quorate.core import limits
from quorate.core.errors import RecipeError
from quorate.core.global_generators import seed_temporarily
from quorate.core.memory import get_announced_use
from quorate.tasks import Task
from quorate.training.unfreezing import first_steps

SMALLER = "write smaller sizes in [task], or use a machine with more memory"
_COPIES = 2  # of all parameters, at least: the module's own, and the flat ones
_UNCHECKED = 1 << 26  # bytes, which fit everywhere
SMALL = _UNCHECKED
"""The size in bytes up to which a model is cheaper to build for real than on the "meta" device."""
_counted = threading.local()


class Weights(NamedTuple):
    """The size of a model.

    Args:
        entries: The number of parameter elements that are trained at some point.
        trained: The bytes of those parameters.
        frozen: The bytes of all other parameters, as they are stored, and of the buffers.
    """

    entries: int
    trained: int
    frozen: int


def count_bytes(model: nn.Module) -> int:
    """Return the bytes of a model's parameters and buffers, as they are stored; they may be on the device "meta"."""
    return sum(each.nbytes for each in (*model.parameters(), *model.buffers()) if not each.is_sparse)


def count_weights(model: nn.Module, unfreeze: Mapping[str, int]) -> Weights:
    """Count a model's trained elements, and its trained and frozen bytes; see `quorate.tasks.Task` for `unfreeze`."""
    later = first_steps(model, unfreeze) if unfreeze else {}
    trained = [each for name, each in model.named_parameters() if each.requires_grad or name in later]
    size = sum(each.numel() * each.element_size() for each in trained)
    return Weights(sum(each.numel() for each in trained), size, max(0, count_bytes(model) - size))


def build_without_weights(task: Task) -> nn.Module | None:
    """Build a task's model without allocating its weights; return None if that is not possible.

    A large model is built on the "meta" device. A small one is built for real, because initialising a layer on "meta"
    imports torch's compiler.
    """
    from quorate.tasks.models.module_copies import ModuleCopies
    from quorate.tasks.models.pretrained import without_weights

    if isinstance(task.model, ModuleCopies):
        model: nn.Module | None = task.model.module
    else:
        with warnings.catch_warnings(), seed_temporarily(0, "cpu"):
            warnings.simplefilter("ignore")
            try:
                model = _build_small(task) if task.base_model is None else None
                if model is None:
                    with torch.device("meta"), without_weights():
                        model = task.model()
            except Exception:  # such as a model that reads its weights from a file
                return None
    is_known = isinstance(model, nn.Module) and not any(map(is_lazy, (*model.parameters(), *model.buffers())))
    return model if is_known else None


class _NotSmall(BaseException):
    """Aborts building a model that turns out to be large; the model's own `except Exception` can't catch it."""


def _build_small(task: Task) -> nn.Module | None:
    """Build a task's model for real, or return None as soon as its parameters exceed `SMALL` bytes."""
    with suppress(_NotSmall, RuntimeError, MemoryError), limit_parameters():  # one layer may be too large to allocate
        _counted.found.must_be_small = True
        return task.model()
    return None


def require_room(parameters: int, size: int) -> None:
    """Raise an error if parameters of `size` bytes in total can't be trained in this machine's memory.

    Raises:
        RecipeError: if they don't fit; the message gives the memory that they need.
    """
    if problem := limits.describe_shortage(f"a model with {parameters:,} parameters or more", _COPIES * size):
        raise RecipeError(problem, SMALLER)


@contextmanager
def limit_parameters() -> Iterator[None]:
    """Within the context, raise as soon as the CPU parameters that this thread creates can't fit into memory."""
    before, _counted.found = getattr(_counted, "found", None), _ParameterTally()
    try:
        yield
    finally:
        _counted.found = before


class _ParameterTally:
    """Running totals of the parameters that a thread has created within `limit_parameters`."""

    def __init__(self) -> None:
        self.addresses, self.parameters, self.size = set[int](), 0, 0
        self.must_be_small = False


def _count_new_parameter(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Parameter registration hook: add a new CPU parameter to this thread's totals, and enforce the limits."""
    found: _ParameterTally | None = getattr(_counted, "found", None)
    if found is None or type(parameter) is not nn.Parameter or not parameter.is_cpu or parameter.is_sparse:
        return
    is_trained = get_announced_use()
    if parameter.data_ptr() not in found.addresses and is_trained is not False:
        found.addresses.add(parameter.data_ptr())
        size = parameter.numel() * torch.float32.itemsize if is_trained else parameter.nbytes
        found.parameters, found.size = found.parameters + parameter.numel(), found.size + size
        if found.size > SMALL and found.must_be_small:
            raise _NotSmall
        if found.size > _UNCHECKED:
            require_room(found.parameters, found.size)


# Registered once: adding and removing a hook would disturb other threads that build modules.
register_module_parameter_registration_hook(_count_new_parameter)
