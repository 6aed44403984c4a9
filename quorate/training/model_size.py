"""The size of a model's weights: counts it, and refuses a model that can't fit into memory while it is built.

A layer registers a parameter before it initialises it, and until then the system has given it no memory.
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
from quorate.core.global_generators import seeded
from quorate.core.memory import get_announced_use
from quorate.tasks import Task
from quorate.training.unfreezing import first_steps

SMALLER = "write smaller sizes in [task], or use a machine with more memory"
_COPIES = 2  # of all parameters, at least: the module's own, and the flat ones
_UNCHECKED = 1 << 26  # bytes, which fit everywhere
SMALL = _UNCHECKED
"""Bytes of weights that are cheaper to build than to imitate."""
_counted = threading.local()


class Weights(NamedTuple):
    """The size of a model.

    Args:
        entries: The number of parameters that are trained at some time.
        trained: Their bytes.
        frozen: The bytes of all other parameters, as they are stored, and of the buffers.
    """

    entries: int
    trained: int
    frozen: int


def count_bytes(model: nn.Module) -> int:
    """Return the bytes of a model's parameters and buffers, as they are stored; they may be on the device "meta"."""
    return sum(each.nbytes for each in (*model.parameters(), *model.buffers()) if not each.is_sparse)


def count_weights(model: nn.Module, unfreeze: Mapping[str, int]) -> Weights:
    """Return the size of a model; see `quorate.tasks.Task` for `unfreeze`."""
    later = first_steps(model, unfreeze) if unfreeze else {}
    trained = [each for name, each in model.named_parameters() if each.requires_grad or name in later]
    size = sum(each.numel() * each.element_size() for each in trained)
    return Weights(sum(each.numel() for each in trained), size, max(0, count_bytes(model) - size))


def build_without_weights(task: Task) -> nn.Module | None:
    """Return a task's model without taking the memory of its weights; None if it can't be built so.

    A large model is on the device "meta". A small one is real, because initialising a layer there imports the compiler.
    """
    from quorate.tasks.models.module_copies import ModuleCopies
    from quorate.tasks.models.pretrained import without_weights

    if isinstance(task.model, ModuleCopies):
        model: nn.Module | None = task.model.module
    else:
        with warnings.catch_warnings(), seeded(0, "cpu"):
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
    """Ends the building of a model; its own `except Exception` must not catch it."""


def _build_small(task: Task) -> nn.Module | None:
    with suppress(_NotSmall, RuntimeError, MemoryError), limit_parameters():  # one layer may be too large to allocate
        _counted.found.must_be_small = True
        return task.model()
    return None


def require_room(parameters: int, size: int) -> None:
    """Refuse a number of parameters of `size` bytes together, if they can't be trained in this machine's memory.

    Raises:
        RecipeError: with the memory that they need.
    """
    if problem := limits.describe_shortage(f"a model with {parameters:,} parameters or more", _COPIES * size):
        raise RecipeError(problem, SMALLER)


@contextmanager
def limit_parameters() -> Iterator[None]:
    """Apply `require_room` to the parameters that this thread creates on the CPU while the context lasts."""
    before, _counted.found = getattr(_counted, "found", None), _Count()
    try:
        yield
    finally:
        _counted.found = before


class _Count:
    def __init__(self) -> None:
        self.addresses, self.parameters, self.size = set[int](), 0, 0
        self.must_be_small = False


def _count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    found: _Count | None = getattr(_counted, "found", None)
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
register_module_parameter_registration_hook(_count)
