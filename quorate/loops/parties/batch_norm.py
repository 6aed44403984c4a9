"""Lets BatchNorm at each party act as it would on a batch of all parties' samples.

A party with mostly one class would subtract that class's mean, and so remove what tells it from the others. The model
then fails with the running statistics. `SyncBatchNorm` avoids that by two exchanges for each layer and step. Here, each
party corrects the statistics of its batch by their recent difference from those of all parties. It corrects their
gradients in the same way. The differences come with the shared gradients, so no layer waits.

A batch's gradient counts by its loss's denominator, so the statistics' gradients are compared with that factor.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import AnyBatchNorm, check_input_dimensions
from quorate.loops.script.hooks import replace_module_method

_NEWEST_SHARE = 0.3  # of an offset
_FLOOR = 0.1  # of all parties' variance, which is added to a party's; a ratio to a silent channel's would be noise
_MEAN, _VARIANCE, _MEAN_GRADIENT, _VARIANCE_GRADIENT = range(4)


class _Layer:
    """One layer's statistics; each tensor is (4, channels), in the order of the constants above."""

    def __init__(self, module: AnyBatchNorm, get_factor: Callable[[], float]) -> None:
        self._module = module
        self._get_factor = get_factor
        self.size = 4 * module.num_features
        self._common = torch.zeros(4, module.num_features, device="cpu")
        self._offsets = torch.zeros_like(self._common)
        self._sums = torch.zeros_like(self._common)  # of the calls in the present step
        self._calls = 0
        self._backward_calls = 0
        self._steps = 0

    def restart(self) -> None:
        """Forget the common statistics, but keep the offsets."""
        self._common = torch.zeros_like(self._common)

    def forward(self, inputs: Tensor) -> Tensor:
        """Take the place of the module's method."""
        module = self._module
        if not module.training:
            result: Tensor = type(module).forward(module, inputs)
            return result
        check_input_dimensions(module, inputs)
        if module.track_running_stats and module.num_batches_tracked is not None:
            module.num_batches_tracked.add_(1)
        return self.normalise(inputs)

    def normalise(self, inputs: Tensor) -> Tensor:
        """Take the place of `batch_norm` in training."""
        module = self._module
        x = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
        self._common, self._offsets, self._sums = (each.to(x) for each in (self._common, self._offsets, self._sums))
        others = [each for each in range(x.dim()) if each != 1]
        shape = (-1, *[1] * (x.dim() - 2))
        own_mean = x.mean(others)
        mean = own_mean + self._offsets[_MEAN]
        # The gradient is that of this batch's part in the variance of all, which is taken around their common mean.
        spread = (x - mean.detach().view(shape)).square().mean(others)
        own_variance = (spread.detach() - self._offsets[_MEAN].square()).clamp_(min=0)
        corrected = self._raise_floor(own_variance) * self._offsets[_VARIANCE].exp()
        variance = corrected + (spread - spread.detach())
        self._sums[:_MEAN_GRADIENT] += torch.stack([own_mean.detach(), own_variance])
        self._calls += 1
        if mean.requires_grad:
            mean.register_hook(partial(self._correct_gradient, _MEAN_GRADIENT, (corrected + module.eps).sqrt()))
            variance.register_hook(partial(self._correct_gradient, _VARIANCE_GRADIENT, corrected + module.eps))
        self._update_running_statistics(mean.detach(), corrected, x.numel() // x.shape[1])
        scale = (variance + module.eps).rsqrt()
        if module.weight is not None:
            scale = scale * module.weight
        shift = -mean * scale if module.bias is None else module.bias - mean * scale
        return torch.addcmul(shift.view(shape), x, scale.view(shape)).to(inputs.dtype)

    def _raise_floor(self, variance: Tensor) -> Tensor:
        return variance + _FLOOR * self._common[_VARIANCE] + self._module.eps

    def _correct_gradient(self, row: int, unit: Tensor, gradient: Tensor) -> Tensor:
        """Add an offset that is kept in units of the normalised values; any other would grow stale as weights grow."""
        factor = self._get_factor()
        self._backward_calls += row == _MEAN_GRADIENT
        if not factor:  # the batch has only padding
            return gradient
        self._sums[row] += gradient.detach() * unit * factor
        return gradient + self._offsets[row] / unit / factor

    def _update_running_statistics(self, mean: Tensor, variance: Tensor, count: int) -> None:
        module = self._module
        if not module.track_running_stats or module.running_mean is None or module.running_var is None:
            return
        assert module.num_batches_tracked is not None
        share = 1 / max(1.0, float(module.num_batches_tracked)) if module.momentum is None else module.momentum
        module.running_mean.lerp_(mean.to(module.running_mean), share)
        module.running_var.lerp_((variance * count / max(1, count - 1)).to(module.running_var), share)

    def _find_own(self) -> Tensor:
        calls = [self._calls] * 2 + [self._backward_calls] * 2
        return self._sums / self._sums.new_tensor(calls).clamp_(min=1)[:, None]

    def describe(self) -> Tensor:
        """Return how this step's statistics differ from the last common ones (size,), which can be averaged."""
        if not self._calls:
            return self._sums.flatten()
        change = self._find_own() - self._common
        change[_VARIANCE] += change[_MEAN].square()
        return change.flatten()

    def follow(self, mean_change: Tensor | None) -> None:
        """Take the parties' mean of `describe`; None if the step has failed."""
        if mean_change is not None:
            change = mean_change.view_as(self._common).to(self._common)
            self._common = self._common + change
            self._common[_VARIANCE].sub_(change[_MEAN].square()).clamp_(min=0)
        if mean_change is not None and self._calls and self._sums.isfinite().all():
            own = self._find_own()
            offsets = self._common - own
            variance = self._common[_VARIANCE].clamp(min=_FLOOR * self._module.eps)
            offsets[_VARIANCE] = (variance / self._raise_floor(own[_VARIANCE])).log()
            self._steps += 1
            self._offsets = self._offsets.lerp(offsets, max(_NEWEST_SHARE, 1 / self._steps))
        self._sums = torch.zeros_like(self._sums)
        self._calls = 0
        self._backward_calls = 0


class _OwnForward(TorchFunctionMode):
    """Runs the `forward` of a subclass, such as one that adds an activation, and corrects its call of `batch_norm`."""

    def __init__(self, name: str, module: AnyBatchNorm, layer: _Layer) -> None:
        super().__init__()
        self._name = name
        self._module = module
        self._layer = layer
        self._is_corrected = False

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Take the place of the module's method."""
        self._is_corrected = False
        with self:
            result = type(self._module).forward(self._module, *args, **kwargs)
        if self._module.training and not self._is_corrected:
            raise refuse_batch_norm(self._name, "replace it by `torch.nn.GroupNorm`, or by PyTorch's own BatchNorm")
        return result

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function is not functional.batch_norm or not self._module.training:
            return function(*args, **kwargs)
        if not kwargs["training"]:  # it uses its running statistics, as a frozen layer does
            self._is_corrected = True
        elif kwargs["weight"] is self._module.weight and kwargs["bias"] is self._module.bias:
            self._is_corrected = True
            return self._layer.normalise(args[0])
        return function(*args, **kwargs)


def refuse_batch_norm(name: str, remedy: str) -> QuorateError:
    """Return the error for a layer that sees only its own party."""
    return QuorateError(
        f"`{name}` would normalise each party's batches by their own statistics, which removes what tells their data"
        " apart",
        remedy,
    )


def list_batch_norms(model: nn.Module) -> dict[str, AnyBatchNorm]:
    """Return the layers that normalise over a batch, by name."""
    return {name: each for name, each in model.named_modules() if isinstance(each, AnyBatchNorm)}


class CommonBatchNorm:
    """Corrects a model's layers until `stack` is closed."""

    def __init__(self, model: nn.Module, stack: ExitStack) -> None:
        self._layers: list[_Layer] = []
        self.get_factor: Callable[[], float] = lambda: 1.0
        """Returns the factor with which the running backward pass will count, apart from the party's weight."""
        for name, module in list_batch_norms(model).items():
            # PyTorch's own `SyncBatchNorm` already has the batches of a process group.
            if isinstance(module, nn.SyncBatchNorm) and torch.distributed.is_initialized():
                continue
            layer = _Layer(module, lambda: self.get_factor())
            self._layers.append(layer)
            is_plain = type(module).forward in (AnyBatchNorm.forward, nn.SyncBatchNorm.forward)
            forward = layer.forward if is_plain else _OwnForward(name, module, layer).forward
            stack.enter_context(replace_module_method(module, "forward", forward))

    def restart(self) -> None:
        """Forget the common statistics, which a party that has just joined lacks."""
        for each in self._layers:
            each.restart()

    def describe(self) -> Tensor:
        """Return this step's statistics (k,) in host memory."""
        return torch.cat([torch.zeros(0, device="cpu"), *(each.describe().cpu() for each in self._layers)])

    def follow(self, mean: Tensor | None) -> None:
        """Take the parties' weighted mean of `describe`; None if the step has failed."""
        start = 0
        for layer in self._layers:
            layer.follow(None if mean is None else mean[start : start + layer.size])
            start += layer.size
