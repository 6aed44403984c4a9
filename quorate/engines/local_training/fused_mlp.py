"""Local training of several clients side by side on an MLP, with the update fused into each matrix product.

A client's inputs of several steps are known before the first one. So the first layer, usually the largest, processes a
window of steps at once: with inputs X, output gradients D, and weights W at the start of the window, the outputs of
step t are X_t W^T - lr (X_t X_<t^T) D_<t, and W is updated when the window ends. The result is the same up to rounding,
by products of two hundred rows instead of ten, and W is read and written once a window.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.engines.local_training.layers import Activation, Mlp, ParameterSlice
from quorate.engines.local_training.losses import BatchedLoss, StepLosses
from quorate.engines.local_training.matmul import add_product, has_onednn, linear
from quorate.engines.local_training.steps import Steps, UpdateRule, samples_at
from quorate.tasks import Data

_ROWS = 200  # rows per window: more rows make the products faster, but need more corrections
_LARGE = 1 << 16  # first-layer elements above which a separate product per client is faster


class FusedMlp:
    """Holds the MLP parameters of n clients, and runs their local SGD steps as batched matrix products."""

    def __init__(self, mlp: Mlp, steps: Steps, rule: UpdateRule) -> None:
        """Stack the clients' initial MLP parameters for batched SGD; a large first weight may stay unstacked."""
        self._mlp, self._steps, self._rule = mlp, steps, rule
        starts = [work.start for work in steps.works]
        self._shared = all(start is starts[0] for start in starts)
        self._starts = starts
        first, b = mlp.layers[0], steps.index.shape[2]
        windows = (
            rule.is_plain and min(first.weight.shape) > 1 and first.weight.shape.numel() >= _LARGE and has_onednn()
        )
        self._window = max(1, _ROWS // b) if windows else 1
        self._first: list[Tensor] | Tensor
        self._first = [first.weight.view(start) for start in starts] if windows else self._stack_parameter(first.weight)
        self._weights = [self._stack_parameter(layer.weight) for layer in mlp.layers[1:]]
        self._biases = [None if layer.bias is None else self._stack_parameter(layer.bias) for layer in mlp.layers]

    def _stack_parameter(self, parameter: ParameterSlice) -> Tensor:
        """Return a copy of each client's initial values of a parameter, stacked as (n, ...)."""
        if self._shared:
            view = parameter.view(self._starts[0])
            return view.expand(len(self._starts), *view.shape).clone(memory_format=torch.contiguous_format)
        return torch.stack([parameter.view(start) for start in self._starts])

    def run(self, data: Data, loss: BatchedLoss) -> Tensor:
        """Run all local steps, and return the losses (n, T); 0 where a client has no step."""
        steps, rule = self._steps, self._rule
        n, count, b = steps.index.shape
        scale = steps.scale(self._starts[0].dtype)
        history = scale.new_zeros(n, count)
        for begin in range(0, count, self._window):
            m, end = steps.active[begin], min(begin + self._window, count)
            x, y = samples_at(data, steps.index[:m, begin:end].flatten(1))
            x = self._mlp.inputs(x)
            outputs, gram = self._first_outputs(x, begin == 0, end - begin > 1)
            gradients = torch.empty_like(outputs)
            losses = StepLosses(loss, y, [each[begin:end] for each in steps.sizes[:m]], scale[:m, begin:end])
            for step in range(begin, end):
                here = slice((step - begin) * b, (step - begin + 1) * b)
                z = outputs[:, here]
                if gram is not None and here.start:
                    z = torch.baddbmm(z, gram[:, here, : here.start], gradients[:, : here.start], alpha=-rule.lr)
                if rule.l2:
                    history[:m, step] += rule.l2 / 2 * self._squared_norms(m)
                gradients[:, here] = self._step(z, step - begin, losses)
            history[:m, begin:end] += losses.values()
            self._update_first_layer(x, gradients)
        return history

    def _first_outputs(self, x: Tensor, at_start: bool, several: bool) -> tuple[Tensor, Tensor | None]:
        """Return the first layer's outputs (m, k, o) for inputs (m, k, i), with the weights from before the window.

        If the window has several steps, also return the Gram matrix (m, k, k) of the inputs, otherwise None. It says
        how much each row's gradient changes the outputs of each later row; its other elements are undefined.
        """
        layer, (m, k, _), weights, bias = self._mlp.layers[0], x.shape, self._first, self._biases[0]
        trained = self._rule.trains(layer.weight)
        gram = (x.new_empty if trained else x.new_zeros)(m, k, k) if several else None
        outputs = None
        if at_start and self._shared:
            start = self._starts[0]
            bias = None if layer.bias is None else layer.bias.view(start)
            outputs = linear(x.reshape(m * k, -1), layer.weight.view(start), bias).view(m, k, -1)
        elif isinstance(weights, Tensor):
            outputs = torch.bmm(x, weights[:m].mT)
            outputs = outputs if bias is None else outputs.add_(bias[:m, None])
        rows = x.new_empty(m, k, layer.width) if outputs is None else outputs
        for client in range(m) if outputs is None or (gram is not None and trained) else ():
            own = x[client]
            if outputs is None:
                rows[client] = linear(own, weights[client], None if bias is None else bias[client])
            if gram is not None and trained:
                half = k // 2  # a row changes no earlier one
                gram[client, :half, :half] = linear(own[:half], own[:half])
                gram[client, half:] = linear(own[half:], own)
        if gram is not None and layer.bias is not None and self._rule.trains(layer.bias):
            gram += 1
        return rows, gram

    def _step(self, z: Tensor, step: int, losses: StepLosses) -> Tensor:
        """Finish a step from the first layer's outputs, and return the gradient of these outputs.

        The step updates the other layers.
        """
        layers, m = self._mlp.layers, z.shape[0]
        activations = [Activation(layers[0].activations, z)]
        for weight, bias, layer in zip(self._weights, self._biases[1:], layers[1:], strict=True):
            inputs = activations[-1].value
            transposed = weight[:m].mT
            z = torch.bmm(inputs, transposed) if bias is None else torch.baddbmm(bias[:m, None], inputs, transposed)
            activations.append(Activation(layer.activations, z))
        gradient = losses.gradient(step, activations[-1].value)
        for place in reversed(range(1, len(layers))):
            gradient = activations[place].backward(gradient)
            weight = self._weights[place - 1][:m]
            below = torch.bmm(gradient, weight)
            self._update_weight(weight, layers[place].weight, gradient, activations[place - 1].value)
            self._update_bias(place, gradient)
            gradient = below
        return activations[0].backward(gradient)

    def _update_weight(self, weight: Tensor, parameter: ParameterSlice, gradient: Tensor, inputs: Tensor) -> None:
        """Apply one SGD step to a stacked weight in place, given the layer's output gradients and inputs."""
        if self._rule.trains(parameter):
            weight.baddbmm_(gradient.mT, inputs, beta=self._rule.decay, alpha=-self._rule.lr)
            self._rule.add_correction(weight, parameter)

    def _update_bias(self, place: int, gradient: Tensor) -> None:
        """Apply an in-place SGD step with weight decay and correction to the clients' biases of layer `place`."""
        bias, layer = self._biases[place], self._mlp.layers[place]
        if bias is not None and layer.bias is not None and self._rule.trains(layer.bias):
            bias = bias[: gradient.shape[0]]
            if self._rule.decay != 1:
                bias *= self._rule.decay
            bias.add_(gradient.sum(1), alpha=-self._rule.lr)
            self._rule.add_correction(bias, layer.bias)

    def _update_first_layer(self, x: Tensor, gradient: Tensor) -> None:
        """Update the first layer's weight and bias from the inputs and output gradients of a whole window."""
        parameter = self._mlp.layers[0].weight
        if isinstance(self._first, Tensor):
            self._update_weight(self._first[: x.shape[0]], parameter, gradient, x)
        elif self._rule.trains(parameter):
            scaled = gradient * -self._rule.lr
            for client in range(x.shape[0]):
                self._first[client] = add_product(self._first[client], scaled[client], x[client])
        self._update_bias(0, gradient)

    def _squared_norms(self, m: int) -> Tensor:
        """Return the squared norm (m,) of each of the first m clients' parameters."""
        assert isinstance(self._first, Tensor)  # there are no windows with a penalty
        tensors = [self._first, *self._weights, *(bias for bias in self._biases if bias is not None)]
        return torch.stack([each[:m].flatten(1).square().sum(1) for each in tensors]).sum(0)

    def parameters(self, client: int, d: int) -> Tensor:
        """Return a client's parameters as a newly allocated flat tensor (d,)."""
        flat = self._starts[0].new_empty(d)
        for place, layer in enumerate(self._mlp.layers):
            layer.weight.view(flat).copy_((self._first if place == 0 else self._weights[place - 1])[client])
            bias = self._biases[place]
            if layer.bias is not None and bias is not None:
                layer.bias.view(flat).copy_(bias[client])
        return flat
