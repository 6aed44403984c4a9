"""Record the arguments that a loss or model passes to torch's losses, to learn which labels count and align."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import functional

from quorate.core.normalizer import FUNCTIONS, count_terms, resolve_reduction
from quorate.training.call_mode import CallMode

_LOSSES = frozenset([*FUNCTIONS.values(), functional.gaussian_nll_loss])


class LossCall(NamedTuple):
    """A call of one of torch's loss functions.

    Args:
        scores: The argument `input` of the call.
        options: The other arguments of the call, by name.
    """

    function: Callable[..., Any]
    scores: Tensor
    target: Tensor
    options: Mapping[str, Any]
    result: Tensor


class LossCalls(CallMode):
    """A context that records the calls of torch's loss functions.

    Args:
        substitute: a function that maps the result of an unreduced loss to a replacement of the same shape.
    """

    def __init__(self, substitute: Callable[[Tensor], Tensor] | None = None) -> None:
        super().__init__()
        self.calls: list[LossCall] = []
        self.names: set[str] = set()
        """The names of all functions of torch that were called."""
        self._substitute = substitute

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Call a function of torch, and record it."""
        self.names.add(getattr(function, "__name__", ""))
        result = function(*args, **named)
        if inspect.isfunction(function) and function in _LOSSES:
            options = dict(inspect.signature(function).bind(*args, **named).arguments)
            self.calls.append(LossCall(function, options.pop("input"), options.pop("target"), options, result))
            if self._substitute is not None and resolve_reduction(options) == "none":
                return self._substitute(result)
        return result

    def compute_normalizer(self) -> float | None:
        """Return the denominator that all recorded mean losses share; None if they differ or are not means."""
        counts = {count_terms(call.function, call.target, call.options) for call in self.calls}
        return counts.pop() if len(counts) == 1 else None
