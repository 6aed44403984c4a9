"""Keeps a trial pass through the user's model or loss from changing them."""

from __future__ import annotations

import random
import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core import global_generators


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
