"""Refuses a model that can't fit into the machine's memory, while it is built.

A layer registers a parameter before it initialises it, and until then the system has given it no memory.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from quorate.core import limits
from quorate.core.errors import RecipeError

SMALLER = "write smaller sizes in [task], or use a machine with more memory"
_COPIES = 2  # of all parameters, at least: the module's own, and the flat ones
_UNCHECKED = 1 << 26  # bytes, which fit everywhere
_counted = threading.local()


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


def _count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    found: _Count | None = getattr(_counted, "found", None)
    if found is None or type(parameter) is not nn.Parameter or not parameter.is_cpu or parameter.is_sparse:
        return
    if parameter.data_ptr() not in found.addresses:
        found.addresses.add(parameter.data_ptr())
        found.parameters, found.size = found.parameters + parameter.numel(), found.size + parameter.nbytes
        if found.size > _UNCHECKED:
            require_room(found.parameters, found.size)


# Registered once: adding and removing a hook would disturb other threads that build modules.
register_module_parameter_registration_hook(_count)
