"""Counts the multiplications by parameters in each layer of a trial pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.jit import ScriptModule

from quorate.core.torch_internals import AnyBatchNorm, AnyConvolution
from quorate.training.trial_pass import isolate

_LOOKUPS = (nn.Embedding, nn.EmbeddingBag)
_CHANNELS_SECOND = (AnyConvolution, AnyBatchNorm, nn.GroupNorm, nn.InstanceNorm2d, nn.PReLU)


@contextmanager
def count_by_layer(module: nn.Module) -> Iterator[list[float]]:
    """Isolate a module, and yield a list that receives the multiplications of each call of one of its layers."""
    counts = list[float]()

    def count(layer: nn.Module, args: Any, output: Any) -> None:
        """Record the multiplications of one call; a forward hook."""
        if isinstance(output, tuple):
            output = output[0]
        if not isinstance(output, Tensor) or output.dim() < 2 or isinstance(layer, _LOOKUPS):
            return
        channels = output.shape[-1]
        if isinstance(layer, _CHANNELS_SECOND):
            channels = output.shape[1]
        weights = sum(each.numel() for each in layer.parameters(recurse=False))
        counts.append(output.numel() / channels * weights)

    with isolate(module), ExitStack() as hooks:
        for layer in module.modules():
            if not isinstance(layer, ScriptModule):  # it takes no hooks
                hooks.enter_context(layer.register_forward_hook(count))
        yield counts
