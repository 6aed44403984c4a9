"""Makes the samples of a trial pass independent of each other."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
_RATES = {getattr(functional, name): "p" for name in _DROPOUTS} | {functional.multi_head_attention_forward: "dropout_p"}
"""Functions with an argument `training`, and the name of their dropout rate."""
_RECURRENT = (torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu)
_RANKING = frozenset(
    getattr(owner, name) for owner in (torch, Tensor) for name in ("topk", "sort", "argsort", "kthvalue", "median")
)


class IndependentSamples(TorchFunctionMode):
    """Turns dropout off, and lets batch normalisation use its running statistics.

    Otherwise a batch and its parts would differ although both are computed correctly. The model stays in training mode,
    since it may return something else in evaluation mode.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_dropout = self.has_batch_norm = False
        self.has_ranking = False
        """Whether a vector was ranked, as the losses of samples are in hard example mining."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Call `func` without dropout or batch statistics, and note uses of dropout, batch norm and ranking."""
        named = dict(kwargs or {})
        self.has_ranking |= func in _RANKING and bool(args) and args[0].dim() == 1 and args[0].is_floating_point()
        if func in _RATES or func is functional.batch_norm:
            call = inspect.signature(func).bind(*args, **named)
            call.apply_defaults()
            if call.arguments["training"]:
                self._turn_off(func, call.arguments)
            return func(*call.args, **call.kwargs)
        if func is functional.scaled_dot_product_attention:
            self.has_dropout |= bool(args[4] if len(args) > 4 else named.get("dropout_p"))
            return func(*args[:4], 0.0, *args[5:], **named) if len(args) > 4 else func(*args, **named | _NO_DROPOUT)
        if func in _RECURRENT:  # their only argument of the type float is the dropout rate
            self.has_dropout |= any(isinstance(each, float) and each > 0 for each in args)
            args = [0.0 if isinstance(each, float) else each for each in args]
        return func(*args, **named)

    def _turn_off(self, func: Callable[..., Any], arguments: dict[str, Any]) -> None:
        """Edit the arguments of a dropout or batch norm call so that it runs as in evaluation mode."""
        arguments["training"] = False
        if func is not functional.batch_norm:
            self.has_dropout |= arguments[_RATES[func]] > 0
            return
        self.has_batch_norm = True
        if arguments["running_mean"] is None:
            zeros = arguments["input"].new_zeros(arguments["input"].shape[1])
            arguments["running_mean"], arguments["running_var"] = zeros, zeros + 1


_NO_DROPOUT = {"dropout_p": 0.0}
