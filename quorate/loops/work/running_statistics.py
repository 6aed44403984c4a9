"""Lets running statistics, such as BatchNorm's, forget old batches by the clock, and not several times later."""

from __future__ import annotations

from torch import nn

from quorate.core.torch_internals import AnyBatchOrInstanceNorm


class RunningStatistics:
    """Raises the momentum of a model's normalisation layers, so that one update does the work of several."""

    def __init__(self, model: nn.Module) -> None:
        modules = model.modules()
        self._layers = [each for each in modules if isinstance(each, AnyBatchOrInstanceNorm) and each.momentum]
        self._owed = 0
        self._replaced: list[tuple[nn.Module, float, float]] = []

    def begin_step(self, weight: int) -> None:
        """Make the updates of the next step stand for those of a number of steps."""
        self._owed += weight
        # `torch.compile` compiles the model again for each momentum, so there are only a few.
        steps = 1 << (self._owed.bit_length() - 1)
        self._owed -= steps
        for layer in self._layers if steps > 1 else ():
            if layer.momentum:
                raised = 1 - (1 - layer.momentum) ** steps
                self._replaced.append((layer, layer.momentum, raised))
                layer.momentum = raised

    def end_step(self) -> None:
        """Put the script's own values back, unless it has set others."""
        for layer, own, raised in self._replaced:
            if layer.momentum == raised:
                vars(layer)["momentum"] = own
        self._replaced.clear()
