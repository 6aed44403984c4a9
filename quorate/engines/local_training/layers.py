"""An MLP's layers and the positions of their parameters, for hand-written forward and backward passes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from quorate.core.layout import Layout
from quorate.core.torch_internals import has_call_hooks
from quorate.training.gradient import Objective

ELEMENTWISE = (nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.ELU, nn.LeakyReLU, nn.Softplus)


@dataclass(frozen=True)
class ParameterSlice:
    """The offset and shape of one parameter within the flat parameter tensor (d,)."""

    offset: int
    shape: torch.Size

    @property
    def entries(self) -> slice:
        """The slice of the flat tensor that holds this parameter's values."""
        return slice(self.offset, self.offset + self.shape.numel())

    def view(self, flat: Tensor) -> Tensor:
        """Return this parameter as a shaped view of a flat tensor (..., d)."""
        return flat[..., self.entries].view(*flat.shape[:-1], *self.shape)


@dataclass(frozen=True)
class Dense:
    """A linear layer with its activation functions.

    Args:
        weight: (o, i).
        bias: (o,), or None.
        activations: elementwise functions without parameters, in order.
    """

    weight: ParameterSlice
    bias: ParameterSlice | None
    activations: tuple[nn.Module, ...]

    @property
    def width(self) -> int:
        """Number of outputs."""
        return self.weight.shape[0]


@dataclass(frozen=True)
class Mlp:
    """A sequence of linear and elementwise layers on vectors.

    Args:
        preprocessing: elementwise functions of the inputs.
        layers: the linear layers with their activations; at least one.
    """

    preprocessing: tuple[nn.Module, ...]
    layers: tuple[Dense, ...]

    def inputs(self, x: Tensor) -> Tensor:
        """Return the inputs (n, k, features) of the first layer for samples (n, k, ...)."""
        x = x.reshape(*x.shape[:2], -1)
        for function in self.preprocessing:
            x = function(x)
        return x


def as_mlp(objective: Objective, layout: Layout, sample: Tensor) -> Mlp | None:
    """Describe an objective's model as an `Mlp`; return None if it is not a plain MLP.

    Args:
        sample: one sample's input.
    """
    if not is_mlp(objective, sample):
        return None
    modules = list(objective.model.named_children()) if isinstance(objective.model, nn.Sequential) else []
    parameters = parameter_slices(layout)
    preprocessing: list[nn.Module] = []
    layers: list[Dense] = []
    for name, module in modules or [("", objective.model)]:
        if isinstance(module, nn.Linear):
            layers.append(dense(parameters, f"model.{name}." if name else "model.", ()))
        elif isinstance(module, ELEMENTWISE):
            if layers:
                last = layers[-1]
                layers[-1] = Dense(last.weight, last.bias, (*last.activations, module))
            else:
                preprocessing.append(module)
    return Mlp(tuple(preprocessing), tuple(layers))


def is_mlp(objective: Objective, sample: Tensor) -> bool:
    """Return whether a model is a sequence of Linear and elementwise layers, each used once, on vectors.

    Args:
        sample: one sample's input; if it is not a vector, the first layer must flatten it.
    """
    model = objective.model
    layers = list(model) if type(model) is nn.Sequential else [model]
    linear = [layer for layer in layers if type(layer) is nn.Linear]
    return (
        bool(linear)
        and len({id(layer) for layer in linear}) == len(linear)
        and all(type(layer) in (nn.Linear, nn.Flatten, nn.Identity, *ELEMENTWISE) for layer in layers)
        and not any(getattr(layer, "inplace", False) for layer in layers)
        and all((each.start_dim, each.end_dim) == (1, -1) for each in layers if isinstance(each, nn.Flatten))
        and (sample.dim() == 1 or isinstance(layers[0], nn.Flatten))
        and all(each.requires_grad for each in model.parameters())
        and len(list(objective.parameters())) == sum(len(list(layer.parameters())) for layer in linear)
        and not any(map(has_call_hooks, objective.modules()))  # a hand-written backward pass would not run them
    )


def parameter_slices(layout: Layout) -> dict[str, ParameterSlice]:
    """Return each parameter's position in the flat tensor, by name."""
    return {name: ParameterSlice(offset, shape) for name, shape, offset in layout.places}


def dense(parameters: Mapping[str, ParameterSlice], prefix: str, activations: tuple[nn.Module, ...]) -> Dense:
    """Build the `Dense` layer from the weight and bias whose names start with `prefix`."""
    return Dense(parameters[f"{prefix}weight"], parameters.get(f"{prefix}bias"), activations)


class Activation:
    """Applies activation functions in one forward pass, and keeps what their backward pass needs.

    Args:
        functions: elementwise, in order.
        z: the pre-activation input; it may be modified in place.
    """

    def __init__(self, functions: Sequence[nn.Module], z: Tensor) -> None:
        """Apply the activation functions to `z` (a single ReLU in place), and store the output in `value`."""
        self._input: Tensor | None = None
        self._is_relu = len(functions) == 1 and type(functions[0]) is nn.ReLU
        if self._is_relu:
            self.value = z.relu_()
        elif not functions:
            self.value = z
        else:
            with torch.enable_grad():
                self._input = value = z.detach().requires_grad_()
                for function in functions:
                    value = function(value)
            self._graph, self.value = value, value.detach()

    def backward(self, gradient: Tensor) -> Tensor:
        """Return the gradient with respect to the input, given the gradient with respect to the output."""
        if self._is_relu:
            return torch.ops.aten.threshold_backward(gradient, self.value, 0)  # type: ignore[no-any-return]
        if self._input is None:
            return gradient
        return torch.autograd.grad(self._graph, self._input, gradient)[0]
