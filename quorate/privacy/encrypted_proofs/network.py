"""The models and losses that encrypted proofs support, and how they are recognised in a task.

A task is recognised by what it computes, not by the names of its classes: its gradients on random inputs must equal
those of one of the supported networks.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from math import prod

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.data.reading import read_sample, stack_samples, varies
from quorate.training.model_building import build_model
from quorate.training.trial_pass import isolate

ACTIVATIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "relu": torch.relu,
    "tanh": torch.tanh,
    "sigmoid": torch.sigmoid,
    "square": torch.square,
}
LOSSES: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "squared": lambda output, target: (output - target).square() / 2,
    "logistic": lambda output, target: functional.softplus(-target * output),
    "squared_hinge": lambda output, target: (1 - target * output).relu().square() / 2,
    "hinge": lambda output, target: (1 - target * output).relu(),
}
"""The loss of each row. The targets of two classes are -1 and 1."""
_PROBE_ROWS = 16
_FAR = 2.0**30  # an output or target at which a slope differs by many digits from that at 0
_SATURATED = 16.0  # a row's logistic loss beyond which the gradient of `nn.Sigmoid` with `nn.BCELoss` vanishes
_DIGITS = 12  # of what is measured on a task, so that all machines find the same numbers


@dataclass(frozen=True)
class Network:
    """A linear model, or a network with one hidden layer, and its loss.

    Args:
        inputs: The number of features of a row.
        loss: A key of `LOSSES`.
        hidden: The number of hidden units; 0 for a linear model.
        activation: A key of `ACTIVATIONS`, if there are hidden units.
        outputs: 1, or 2 for two logits of which only the difference matters.
        biases: Whether each layer has a bias.
        loss_factor: The task's loss divided by the mean of the function in `LOSSES`.
        target_scale: The factor that turns the task's targets into those of that function.
        target_shift: The number that is added after that.
        l2: The task's weight decay.
    """

    inputs: int
    loss: str
    hidden: int = 0
    activation: str = "relu"
    outputs: int = 1
    biases: tuple[bool, ...] = (True,)
    loss_factor: float = 1.0
    target_scale: float = 1.0
    target_shift: float = 0.0
    l2: float = 0.0

    @property
    def size(self) -> int:
        """The number of parameters."""
        return sum(units * (inputs + has_bias) for units, inputs, has_bias in self._layers)

    @property
    def output_signs(self) -> Tensor:
        """The coefficients (outputs,) with which the outputs enter the loss."""
        return torch.tensor([-1.0, 1.0][-self.outputs :], dtype=torch.float64)

    @property
    def _layers(self) -> list[tuple[int, int, bool]]:
        """The (output units, inputs, has bias) of each layer."""
        widths = [self.inputs, *([self.hidden] if self.hidden else []), self.outputs]
        return list(zip(widths[1:], widths[:-1], self.biases, strict=True))

    def split_parameters(self, parameters: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return the weight and the bias of each layer; a missing bias is zero."""
        layers = []
        for units, inputs, has_bias in self._layers:
            weight, bias, parameters = parameters.tensor_split([units * inputs, units * (inputs + has_bias)])
            layers.append((weight.view(units, inputs), bias if has_bias else weight.new_zeros(units)))
        return layers

    def join_parameters(self, layers: Sequence[tuple[Tensor, Tensor]]) -> Tensor:
        """Return the flat tensor (d,) of a weight and a bias for each layer; the inverse of `split_parameters`."""
        parts = [layer[: 1 + has_bias] for layer, has_bias in zip(layers, self.biases, strict=True)]
        return torch.cat([each.reshape(-1) for part in parts for each in part])

    def encode_rows(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the table (rows, inputs + 1) in float64 that a client commits to: its features, and last its targets.

        Raises:
            DataError: if the model is a classifier, and a label is neither of its two classes.
        """
        targets = y.double().reshape(len(y), 1) * self.target_scale + self.target_shift
        if self.loss != "squared" and (wrong := targets[:, 0].abs() != 1).any():
            first, second = ((sign - self.target_shift) / self.target_scale for sign in (-1, 1))
            raise DataError(
                f"encrypted proofs need the labels {first:g} and {second:g}, but a row has another one",
                f"it has {float(y[wrong][0]):g}: use labels of two classes, without smoothing or ignored rows",
            )._declare_public(remedy="use labels of two classes")
        return torch.cat([x.double().reshape(len(x), -1), targets], 1)

    def _read_table(self, data: Data, positions: Tensor) -> Tensor:
        """Return `encode_rows` of the samples at `positions` (rows,); raise `DataError` unless they are fixed rows."""
        x, y = stack_samples(data, positions)
        if x is None or y is None or varies(data, positions, second_seed=1):
            raise DataError(
                "encrypted proofs commit to fixed rows of one length, but these samples are random or differ in shape",
                "transform and pad them once, before training; or `secure_aggregation = true` in [privacy] with"
                " `audits = 2` in [program]",
            )._declare_public(remedy="transform and pad them once, before training")
        return self.encode_rows(x, y)

    def compute_loss(self, parameters: Tensor, table: Tensor) -> Tensor:
        """Return the mean loss on plain rows, without weight decay."""
        features = table[:, :-1]
        *hidden_layers, last = self.split_parameters(parameters)
        for layer in hidden_layers:
            features = ACTIVATIONS[self.activation](functional.linear(features, *layer))
        outputs = functional.linear(features, *last) @ self.output_signs
        return self.loss_factor * LOSSES[self.loss](outputs, table[:, -1]).mean()


def describe_network(task: Task) -> Network:
    """Identify the supported `Network` whose gradients equal those of a task's model and loss.

    Raises:
        RecipeError: if encrypted proofs don't support its model or its loss.
    """
    with torch.inference_mode(False), isolate(task.loss), torch.enable_grad():
        model = build_model(task.model)
        layers = _find_layers(model)
        x, y = (task.train.x, task.train.y) if task.train.in_memory else read_sample(task.train, 0)
        if not isinstance(x, Tensor) or not isinstance(y, Tensor) or y.shape[1:].numel() != 1:
            raise _unsupported_error("the task's data are not a table with one target for each row")
        if prod(x.shape[1:]) != layers[0].in_features or not x.is_floating_point():
            raise _unsupported_error("the model's first layer does not take the features of a row")
        probe = _Probe(copy.deepcopy(model).double().train(), task, Data(x[:1], y[:1]))
        for network, labels in _list_candidates(probe, layers, task.l2):
            if probe.matches(network, labels):
                return network
    raise _unsupported_error(_explain_mismatch(model))


def _explain_mismatch(model: nn.Module) -> str:
    """Return the likely reason why a model with supported layers has the gradients of no supported network."""
    if any(isinstance(each, nn.Dropout) and each.p for each in model.modules()):
        return "it has dropout"
    return (
        "the task's gradients are not those of a supported activation and loss: the mean of the squared error, hinge,"
        " squared hinge or cross-entropy, without weights or label smoothing"
    )


def _unsupported_error(reason: str) -> RecipeError:
    """Build the error that encrypted proofs can't check this model, for the given reason."""
    return RecipeError(
        f"encrypted proofs can't check this model: {reason}. They support linear and logistic regression and SVMs of"
        " two classes, also with one hidden layer of ReLU, tanh, sigmoid or square units",
        "for any model, set `secure_aggregation = true` in [privacy] and `audits = 2` in [program]: an auditor that a"
        " client trusts with its data then recomputes drawn rounds",
    )


def _find_layers(model: nn.Module) -> list[nn.Linear]:
    """Return the one or two linear layers that hold all parameters of a model."""
    layers = [each for each in model.modules() if isinstance(each, nn.Linear)]
    expected = [id(each) for layer in layers for each in (layer.weight, layer.bias) if each is not None]
    if len(layers) > 2:
        raise _unsupported_error(f"it has {len(layers)} linear layers")
    if not layers or expected != [id(each) for each in model.parameters()] or list(model.buffers()):
        raise _unsupported_error("it has parameters or buffers outside of `nn.Linear` layers")
    if not all(each.requires_grad for each in model.parameters()):
        raise _unsupported_error("some of its parameters are frozen")
    if len(layers) == 2 and layers[0].out_features != layers[1].in_features:
        raise _unsupported_error(
            "its second layer does not follow the first; define them in the order in which they are applied"
        )
    if layers[-1].out_features > 2:
        raise _unsupported_error(f"it has {layers[-1].out_features} outputs")
    return layers


@dataclass(frozen=True)
class _Probe:
    """A task's model in float64, whose gradients are measured for chosen parameters and rows."""

    model: nn.Module
    task: Task
    example: Data

    def compute_gradient(self, parameters: Tensor, x: Tensor, y: Tensor) -> Tensor | None:
        """Return the gradient (d,) of the task's loss; None if the task fails on these labels."""
        nn.utils.vector_to_parameters(parameters.clone(), self.model.parameters())
        data = self.example
        y = y.to(torch.float64 if data.y.is_floating_point() else data.y.dtype).view(-1, *data.y.shape[1:])
        try:
            loss = self.task.loss(self.model(x.view(-1, *data.x.shape[1:])), y)
            return torch.cat([each.reshape(-1) for each in torch.autograd.grad(loss, list(self.model.parameters()))])
        except (RuntimeError, IndexError, ValueError, TypeError):
            return None

    def measure_slope(self, output: float, label: float) -> float | None:
        """Return the derivative of one row's loss with respect to the last output, at a given output and label."""
        layer = [each for each in self.model.modules() if isinstance(each, nn.Linear)][-1]
        value = torch.tensor([0.0, output][-layer.out_features :], dtype=torch.float64, requires_grad=True)
        data = self.example
        y = torch.full((2, *data.y.shape[1:]), label).to(torch.float64 if data.y.is_floating_point() else data.y.dtype)
        with layer.register_forward_hook(lambda _module, _inputs, outputs: value.expand_as(outputs)):
            try:
                loss = self.task.loss(self.model(torch.zeros(2, *data.x.shape[1:], dtype=torch.float64)), y)
                return float(torch.autograd.grad(loss, value)[0][-1])
            except (RuntimeError, IndexError, ValueError, TypeError):
                return None

    def matches(self, network: Network, labels: Sequence[float]) -> bool:
        """Return whether the task's gradients equal a network's, for small and large values and two batch sizes."""
        for size, rows in ((0.3, _PROBE_ROWS), (1.0, 3), (3.0, _PROBE_ROWS)):
            parameters = size * torch.randn(network.size, dtype=torch.float64)
            x = size * torch.randn(rows, network.inputs, dtype=torch.float64) * min(1.0, 4 / network.inputs**0.5)
            y = torch.tensor(labels, dtype=torch.float64)[torch.arange(rows) % len(labels)]
            if network.loss == "logistic":
                losses = torch.stack([network.compute_loss(parameters, row[None]) for row in network.encode_rows(x, y)])
                y = torch.where(losses > _SATURATED * network.loss_factor, sum(labels) - y, y)
            found = self.compute_gradient(parameters, x, y)
            loss = network.compute_loss(parameters.requires_grad_(), network.encode_rows(x, y))
            (expected,) = torch.autograd.grad(loss, parameters)
            if found is None or not (found - expected).norm() <= 1e-6 * (expected.norm() + network.loss_factor):
                return False
        return True


def _list_candidates(
    probe: _Probe, layers: Sequence[nn.Linear], l2: float
) -> Iterator[tuple[Network, Sequence[float]]]:
    """Yield the networks with these layers that match the slopes of the task's loss, each with labels to test on."""
    heads: list[tuple[str, float, float, float, Sequence[float]]] = []
    points = (0.0, 0.0), (_FAR, 0.0), (0.0, _FAR), (0.0, 1.0)
    at_zero, at_far, of_far, of_one = (probe.measure_slope(*point) for point in points)
    if at_zero is not None and at_far is not None and of_far is not None and at_far > at_zero:
        factor = (at_far - at_zero) / _FAR
        scale = (at_zero - of_far) / (at_far - at_zero)
        heads.append(("squared", factor, scale, -at_zero / factor, (0.0, 1.0, -3.0, 40.0)))
    if of_one is not None and of_one < 0:
        for loss, (scale, shift, labels) in product(list(LOSSES)[1:], ((2.0, -1.0, (0, 1)), (1.0, 0.0, (-1, 1)))):
            heads.append((loss, -of_one * (2 if loss == "logistic" else 1), scale, shift, labels))
    has_hidden = len(layers) == 2
    for (loss, *numbers, tried), activation in product(heads, ACTIVATIONS if has_hidden else ["relu"]):
        factor, scale, shift = (float(f"{number:.{_DIGITS}g}") for number in numbers)
        network = Network(
            inputs=layers[0].in_features,
            loss=loss,
            hidden=layers[0].out_features if has_hidden else 0,
            activation=activation,
            outputs=layers[-1].out_features,
            biases=tuple(layer.bias is not None for layer in layers),
            loss_factor=factor,
            target_scale=scale,
            target_shift=shift,
            l2=l2,
        )
        yield network, tried
