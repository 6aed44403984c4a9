"""A base for classes that observe or change the calls of torch's functions in a forward pass."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Self

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode


class CallMode(TorchFunctionMode):
    """A context that routes every torch function call through `call`. Compiled models run eagerly in it."""

    def __enter__(self) -> Self:
        """Begin to receive calls."""
        self._stack = ExitStack()
        if "torch._dynamo" in sys.modules:  # otherwise nothing is compiled, and importing it takes seconds
            self._stack.enter_context(torch.compiler.set_stance("force_eager"))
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
