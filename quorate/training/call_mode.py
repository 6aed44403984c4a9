"""A base for classes that observe or change the calls of torch's functions in a forward pass."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Self

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from quorate.core.torch_internals import is_compiler_imported


class _EagerStance:
    """Keeps compiled models eager while any thread needs it.

    The compiler's stance is global. If each thread restored what it had found, the last one could leave it eager.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._stance = ExitStack()

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Run compiled models eagerly within this context."""
        with self._lock:
            if not self._users:
                self._stance.enter_context(torch.compiler.set_stance("force_eager"))
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._stance.close()


_EAGER = _EagerStance()


class CallMode(TorchFunctionMode):
    """A context that routes every torch function call through `call`. Compiled models run eagerly in it."""

    def __enter__(self) -> Self:
        """Begin to receive calls."""
        self._stack = ExitStack()
        if is_compiler_imported():
            self._stack.enter_context(_EAGER.hold())
        super().__enter__()  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *details: object) -> None:
        """Stop receiving calls."""
        super().__exit__(*details)  # type: ignore[no-untyped-call]
        self._stack.close()

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Pass a call on to `call`."""
        return self.call(func, args, kwargs or {})

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Handle one intercepted torch function call and return its result; subclasses implement this."""
        raise NotImplementedError


def find_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested tuples, lists and mappings."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from find_tensors(each)
