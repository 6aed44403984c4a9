"""Few local steps of many clients on an MLP, with each client's change of the weights in low-rank form.

While a client has seen fewer samples than a layer is wide, its weights are the common start minus lr D^T H, with the
output gradients D and the inputs H of its rows so far. So the products with the start are shared by all clients, and
the rest are products of a client's rows with one another. The result is exact up to rounding. The changes are
multiplied out only on demand, and their sum over all clients is one product.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from quorate.engines.local_training.layers import Activation, Dense, Mlp
from quorate.engines.local_training.losses import BatchedLoss, StepLosses
from quorate.engines.local_training.matmul import add_product, linear
from quorate.engines.local_training.steps import Steps, UpdateRule, samples_at
from quorate.tasks import Data


def is_low_rank(mlp: Mlp, rows: int) -> bool:
    """Return whether the low-rank form is cheaper for clients that process `rows` samples over all steps."""
    sides = sum(sum(layer.weight.shape) for layer in mlp.layers)
    return rows <= 64 and rows * sides <= sum(layer.weight.shape.numel() for layer in mlp.layers)


class LowRankUpdates:
    """The low-rank updates of n clients with a common start; see `quorate.federated.lazy_updates.UpdateBatch`.

    Args:
        start: the common initial parameters, (d,).
        count: the number of clients, n.
        rule: the update rule; `is_plain` must hold for it.
    """

    def __init__(self, mlp: Mlp, start: Tensor, count: int, rule: UpdateRule) -> None:
        """Create empty low-rank updates for `count` clients that all begin at the parameters `start`."""
        self.start, self.count = start, count
        self._mlp, self._rule = mlp, rule
        self._trains_weight = [rule.trains(layer.weight) for layer in mlp.layers]
        self._trains_bias = [layer.bias is not None and rule.trains(layer.bias) for layer in mlp.layers]
        self._gradients: list[Tensor] = []
        self._inputs: list[Tensor] = []
        self._squares = start.new_zeros(count)

    @property
    def tensors(self) -> tuple[list[Tensor], list[Tensor], Tensor]:
        """Each layer's output gradients (n, T b, o) times -lr, each layer's inputs (n, T b, i), and `squares()`."""
        return self._gradients, self._inputs, self._squares

    @tensors.setter
    def tensors(self, tensors: tuple[list[Tensor], list[Tensor], Tensor]) -> None:
        """Replace the stored per-layer gradients and inputs, and the per-client sums of squares."""
        self._gradients, self._inputs, self._squares = tensors

    def _allocate_rows(self, steps: Steps, width: int) -> Tensor:
        """Allocate a buffer (n, T b, width); it is zero-filled if some clients have fewer steps than others."""
        n, count, b = steps.index.shape
        full = steps.active[-1] == n
        return (self.start.new_empty if full else self.start.new_zeros)(n, count * b, width)

    def run(self, steps: Steps, data: Data, loss: BatchedLoss) -> Tensor:
        """Run all local steps of the clients, and return the losses (n, T); 0 where a client has no step."""
        layers = self._mlp.layers
        self._gradients = gradients = [self._allocate_rows(steps, layer.width) for layer in layers]
        _, count, b = steps.index.shape
        scale = steps.scale(self.start.dtype)
        x, y = samples_at(data, steps.index.flatten(1))
        x = self._mlp.inputs(x)
        self._inputs = [x, *(self._allocate_rows(steps, layer.width) for layer in layers[:-1])]
        input_grams = _GramMatrices(self._inputs, b, self._trains_weight, self._trains_bias)
        gradient_grams = _GramMatrices(gradients, b)
        first_outputs = self._outputs_at_start(layers[0], x)
        losses = StepLosses(loss, y, steps.sizes, scale)
        for step in range(count):
            m, here = steps.active[step], slice(step * b, step * b + b)
            z = self._correct_outputs(0, first_outputs[:m, here], input_grams.extend(0, m, step))
            activations = [Activation(layers[0].activations, z)]
            for place in range(1, len(layers)):
                inputs = activations[-1].value
                self._inputs[place][:m, here] = inputs
                gram = input_grams.extend(place, m, step)
                z = self._correct_outputs(place, self._outputs_at_start(layers[place], inputs), gram)
                activations.append(Activation(layers[place].activations, z))
            gradient = losses.gradient(step, activations[-1].value)
            for place in reversed(range(len(layers))):
                gradient = activations[place].backward(gradient)
                gradients[place][:m, here] = gradient
                gram = gradient_grams.extend(place, m, step)
                if place:
                    gradient = self._input_gradient(place, gradient, gram)
        for each in gradients:
            each *= -self._rule.lr
        self._squares = input_grams.dot(gradient_grams).mul_(self._rule.lr**2)
        return losses.values()

    def _outputs_at_start(self, layer: Dense, x: Tensor) -> Tensor:
        """Return a layer's outputs computed with the common initial parameters."""
        bias = None if layer.bias is None else layer.bias.view(self.start)
        return linear(x.reshape(-1, x.shape[-1]), layer.weight.view(self.start), bias).view(*x.shape[:2], -1)

    def _correct_outputs(self, place: int, z: Tensor, gram: Tensor) -> Tensor:
        """Add the effect of the earlier steps' weight updates to a layer's outputs z (m, b, o).

        Args:
            gram: inner products of the current inputs with those of the k earlier rows, (m, b, k).
        """
        m, _, k = gram.shape
        if k == 0:
            return z
        return torch.baddbmm(z, gram, self._gradients[place][:m, :k], alpha=-self._rule.lr)

    def _input_gradient(self, place: int, gradient: Tensor, gram: Tensor) -> Tensor:
        """Return the gradient (m, b, i) of a layer's inputs; `gram` is the Gram matrix of the output gradients."""
        weight, (m, _, k) = self._mlp.layers[place].weight, gram.shape
        below = linear(gradient.reshape(-1, gradient.shape[-1]), weight.view(self.start).T)
        below = below.view(*gradient.shape[:2], -1)
        if k == 0 or not self._trains_weight[place]:
            return below
        return below.baddbmm_(gram, self._inputs[place][:m, :k], alpha=-self._rule.lr)

    def parameters(self, client: int) -> Tensor:
        """Return a client's parameters as a newly allocated flat tensor (d,)."""
        flat = self.start.clone()
        self._apply_factors(flat, [each[client] for each in self._gradients], [each[client] for each in self._inputs])
        return flat

    def add(self, total: Tensor, weights: Sequence[float]) -> None:
        """Add the weighted sum of the clients' changes to a total (d,), in place."""
        members = [client for client, weight in enumerate(weights) if weight]  # the others may hold NaN
        factors = torch.tensor([weights[client] for client in members], dtype=total.dtype).view(-1, 1, 1)
        gradients, inputs = self._gradients, self._inputs
        if len(members) < self.count:
            gradients, inputs = ([each[members] for each in both] for both in (gradients, inputs))
        rows = [(each * factors).flatten(0, 1) for each in gradients]
        self._apply_factors(total, rows, [each.flatten(0, 1) for each in inputs])

    def _apply_factors(self, flat: Tensor, gradients: Sequence[Tensor], inputs: Sequence[Tensor]) -> None:
        """Multiply out each layer's low-rank factors, and add the resulting update to `flat` in place."""
        for layer, gradient, given in zip(self._mlp.layers, gradients, inputs, strict=True):
            if self._rule.trains(layer.weight):
                view = layer.weight.view(flat)
                view.copy_(add_product(view, gradient, given))
            if layer.bias is not None and self._rule.trains(layer.bias):
                layer.bias.view(flat).add_(gradient.sum(0))

    def squares(self) -> Tensor:
        """Return the squared norm of each client's change, (n,)."""
        return self._squares


class _GramMatrices:
    """The Gram matrices of each layer's rows, for each client, which grow step by step.

    Args:
        rows: each layer's buffer (n, T b, width), filled step by step.
        b: number of rows per step.
        trains_weight: whether a layer's weights are trained; if not, its products are 0.
        trains_bias: whether its bias is trained, which is a weight whose input is always 1.
    """

    def __init__(
        self,
        rows: Sequence[Tensor],
        b: int,
        trains_weight: Sequence[bool] | None = None,
        trains_bias: Sequence[bool] | None = None,
    ) -> None:
        """Allocate a zero Gram matrix for each layer and client, to be filled `b` rows per step."""
        self._rows, self._b = rows, b
        self._trains_weight = trains_weight or [True] * len(rows)
        self._trains_bias = trains_bias or [False] * len(rows)
        self._grams = [each.new_zeros(*each.shape[:2], each.shape[1]) for each in rows]

    def extend(self, place: int, m: int, step: int) -> Tensor:
        """Add a step's rows of the first m clients, and return their products with all earlier rows, (m, b, step b)."""
        start, stop = step * self._b, step * self._b + self._b
        rows, gram = self._rows[place][:m], self._grams[place][:m, start:stop]
        if self._trains_weight[place]:
            gram[..., :stop] = torch.bmm(rows[:, start:stop], rows[:, :stop].mT)
        if self._trains_bias[place]:
            gram[..., :stop] += 1
        return gram[..., :start]

    def dot(self, others: _GramMatrices) -> Tensor:
        """Return the inner product (n,) of all Gram matrices with others; only their lower triangles are stored."""
        n, k, _ = self._grams[0].shape
        steps = torch.arange(k) // self._b
        counts = (steps.unsqueeze(1) > steps).to(self._grams[0].dtype).add_(1)  # 2 for an entry and its mirror image
        total = self._grams[0].new_zeros(n)
        for one, other in zip(self._grams, others._grams, strict=True):
            total += torch.mul(one, other).flatten(1) @ counts.flatten()
        return total.clamp_min_(0)
