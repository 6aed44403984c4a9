"""Keeps a trial pass from changing the model, and makes its samples independent of each other."""

from __future__ import annotations

import inspect
import random
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from quorate.core import global_generators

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


@contextmanager
def isolate(
    module: nn.Module, seed: int, changing: Collection[str] = (), *, keep_attributes: bool = False
) -> Iterator[None]:
    """Seed the global generators, and afterwards restore them and a module's attributes, buffers and gradients.

    Parameters get their own memory back. Their values are not copied, unless they are named.

    Args:
        changing: Names of frozen parameters that the forward pass changes.
        keep_attributes: Leave plain attributes as the forward pass has set them.
    """
    attributes = [(each, _Attributes(each)) for each in module.modules()]
    parameters = [(each, each.data, each.grad, each.requires_grad) for each in module.parameters()]
    copied: list[Tensor] = [*module.buffers(), *(each for name, each in module.named_parameters() if name in changing)]
    values = [(each, each.data, each.detach().clone()) for each in copied if not each.is_meta]
    generators = global_generators.states()
    device = next((each.device for each in module.parameters() if not each.is_meta), "cpu")
    try:
        with global_generators.seed_temporarily(seed, device), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the training gives them
            np.random.seed(seed % 2**32)
            random.seed(seed)
            yield
    finally:
        global_generators.restore(generators)
        for owner, saved in attributes:
            saved.restore(owner, keep_attributes)
        for parameter, data, gradient, is_trained in parameters:
            parameter.data, parameter.grad, parameter.requires_grad = data, gradient, is_trained
        for tensor, data, value in values:
            tensor.data = data
            if not torch.equal(data, value):  # a constant may be an expanded view, which can't be written to
                data.copy_(value)


class _Attributes:
    """The attributes of a module, and the contents of those that are lists, dictionaries or sets."""

    def __init__(self, module: nn.Module) -> None:
        """Snapshot a module's attributes, with shallow copies of its lists, dictionaries and sets."""
        self._values = dict(vars(module))
        self._contents = [(each, each.copy()) for each in self._values.values() if type(each) in _CONTAINERS]

    def restore(self, module: nn.Module, only_buffers: bool = False) -> None:
        """Restore the module's saved attributes, or only its buffers; newly computed cached properties are kept."""
        now = vars(module)
        if only_buffers:
            module._buffers.update(next(content for each, content in self._contents if each is module._buffers))
            return
        for name in now.keys() - self._values.keys():
            if not isinstance(getattr(type(module), name, None), cached_property):
                del now[name]
        now.update(self._values)
        for container, content in self._contents:
            if container or content:
                container.clear()
                (container.extend if isinstance(container, list) else container.update)(content)


_CONTAINERS = (list, dict, set, type(nn.Module()._forward_hooks))
