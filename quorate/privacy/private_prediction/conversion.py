"""Rewrites a classifier into layers that the protocols can compute, without changing its classes.

- Batch normalisation in evaluation mode is folded into the `Linear` or `Conv2d` before it.
- A final `Softmax`, `LogSoftmax` or `Sigmoid` is dropped, since it keeps the order of the outputs.
- A single logit z becomes the two outputs (0, z), so that the class is 1 exactly if z > 0.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from quorate.core.errors import RunError
from quorate.core.torch_internals import copy_with_parameters
from quorate.privacy.private_prediction import layers

_IGNORED = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Identity)
_FINAL = (nn.Softmax, nn.LogSoftmax, nn.Sigmoid, nn.Flatten)
_Named = tuple[nn.Module, str]


@torch.no_grad()
def convert_model(model: nn.Module, shape: Sequence[int]) -> nn.Module:
    """Return a model that predicts the same classes using only supported layers. The given model is not changed.

    Args:
        shape: The shape of one input.

    Raises:
        RunError: naming a layer that is not supported.
    """
    original = list(layers.list_modules(model))
    named = _fold_batch_norms([each for each in original if type(each[0]) not in _IGNORED], len(shape) + 1)
    end = max((i + 1 for i, (module, _) in enumerate(named) if type(module) not in _FINAL), default=0)
    for module, name in named[:end]:
        layers.require_supported(module, name)
    body = [module for module, _ in named[:end]]
    converted = _convert_ending(body, named[end:], _find_output_shape(body, shape))
    return model if converted == [module for module, _ in original] else nn.Sequential(*converted)


def ends_with_sigmoid(model: nn.Module) -> bool:
    """Return whether a sequential model's outputs are those of a `Sigmoid`."""
    kinds = [type(module) for module, _ in layers.list_modules(model) if type(module) not in (*_IGNORED, nn.Flatten)]
    return kinds[-1:] == [nn.Sigmoid]


def choose_classes(model: nn.Module, outputs: Tensor) -> Tensor:
    """Return the classes (n,) for a model's own outputs: (n, classes), or one logit or probability for each input."""
    if outputs.numel() > len(outputs):
        return outputs.argmax(1)
    return (outputs.flatten() > (0.5 if ends_with_sigmoid(model) else 0.0)).long()


def _fold_batch_norms(named: Sequence[_Named], dimensions: int) -> list[_Named]:
    """Fold each batch normalisation into the layer before it; `dimensions` is the rank of the input batch."""
    folded: list[_Named] = []
    for module, name in named:
        dimensions = 2 if isinstance(module, nn.Flatten) else dimensions
        if type(module) not in (nn.BatchNorm1d, nn.BatchNorm2d):
            folded.append((module, name))
            continue
        problem = f"private prediction can't compute {name}, {module}"
        if module.training or module.running_mean is None:
            raise RunError(f"{problem}: it uses the statistics of each batch", "model.eval(), track_running_stats=True")
        # In more dimensions, BatchNorm1d normalises another one than that of a linear layer's outputs.
        expected = (nn.Linear, 2) if type(module) is nn.BatchNorm1d else (nn.Conv2d, 4)
        if not folded or (type(folded[-1][0]), dimensions) != expected:
            raise RunError(problem, "BatchNorm1d directly after a Linear of flat inputs, or BatchNorm2d after a Conv2d")
        folded[-1] = _fold_batch_norm(folded[-1][0], module), folded[-1][1]
    return folded


def _fold_batch_norm(layer: nn.Module, norm: nn.Module) -> nn.Module:
    assert isinstance(layer, nn.Linear | nn.Conv2d)
    assert isinstance(norm, nn.BatchNorm1d | nn.BatchNorm2d)
    assert norm.running_mean is not None
    assert norm.running_var is not None
    scale = (norm.running_var.double() + norm.eps).rsqrt() * (1 if norm.weight is None else norm.weight)
    bias = ((0 if layer.bias is None else layer.bias) - norm.running_mean.double()) * scale
    weight = (layer.weight.flatten(1) * scale[:, None]).view(layer.weight.shape)
    return _replace_parameters(layer, weight, bias if norm.bias is None else bias + norm.bias)


def _convert_ending(body: list[nn.Module], ending: Sequence[_Named], shape: tuple[int, ...] | None) -> list[nn.Module]:
    """Return the body plus the converted final activations and `Flatten`s; `shape` is that of the body's output."""
    activations = [module for module, _ in ending if type(module) is not nn.Flatten]
    is_single = shape is not None and set(shape) == {1}
    if is_single and [type(each) for each in activations] in ([], [nn.Sigmoid]):
        return _add_zero_logit(body, shape == (1,))
    kept, is_flat = [], shape is None or len(shape) == 1
    for module, name in ending:
        is_softmax = isinstance(module, nn.Softmax | nn.LogSoftmax) and is_flat and module.dim in (1, -1, None)
        if is_single or not (is_softmax or type(module) is nn.Sigmoid):
            layers.require_supported(module, name)
            kept.append(module)
            is_flat = True
    return [*body, *kept]


def _add_zero_logit(body: list[nn.Module], is_flat: bool) -> list[nn.Module]:
    """Return layers with the outputs (0, z) in place of a single output z."""
    if is_flat and body and isinstance(last := body[-1], nn.Linear):
        bias = None if last.bias is None else torch.cat((torch.zeros_like(last.bias), last.bias))
        return [*body[:-1], _replace_parameters(last, torch.cat((torch.zeros_like(last.weight), last.weight)), bias)]
    added = nn.Linear(1, 2, bias=False, device="meta")  # which draws no random numbers
    added.weight = nn.Parameter(torch.tensor([[0.0], [1.0]]))
    return [*body, nn.Flatten(), added]


def _replace_parameters(layer: nn.Linear | nn.Conv2d, weight: Tensor, bias: Tensor | None) -> nn.Module:
    """Return a copy of a layer with other parameters, in float64."""
    parameters = {
        "weight": nn.Parameter(weight.double()),
        "bias": None if bias is None else nn.Parameter(bias.double()),
    }
    copied = copy_with_parameters(layer, parameters)
    vars(copied).pop("weight", None)  # pruning keeps it there
    return copied


def _find_output_shape(modules: Sequence[nn.Module], shape: Sequence[int]) -> tuple[int, ...] | None:
    """Return the output shape for one input; None if the layers don't fit, which the protocols report later."""
    try:
        x = torch.zeros(1, *shape)
        for module in modules:
            x = module.forward(x.to(next(module.parameters(), x)))
    except (RuntimeError, IndexError):
        return None
    return tuple(x.shape[1:])
