"""Compares a step of the run with the same step of a plain PyTorch loop.

Both take one step of SGD with a very large learning rate, from which the gradient can be read without cancellation.
Only a random projection of each parameter is kept, so that the comparison needs no memory for a second model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

_WIDTH = 512
"""The number of elements of a projection."""
_OF_ALL, _OF_ONE, _OF_LOSS = 5e-3, 5e-2, 1e-3
"""The relative differences that rounding can cause in float32: of the whole gradient, of one parameter's, and of the
loss. They allow for a ReLU whose input is 0 up to rounding."""
_NEGLIGIBLE = 1e-5


class Step(NamedTuple):
    """The result of a step.

    Args:
        loss: The loss of the batch; None if this path has none that can be compared.
        parameters: The projection of each parameter after the step, by name.
        is_proportional: Whether the gradient is meant to equal the plain one up to a constant factor only.
    """

    loss: float | None
    parameters: Mapping[str, Tensor]
    is_proportional: bool = False


class Difference(NamedTuple):
    """How a step differs from the plain one.

    Args:
        gradient: The norm of the difference of the gradients, relative to that of the plain gradient.
        problem: What differs by more than rounding; "" if nothing does.
    """

    gradient: float
    problem: str = ""


@dataclass(frozen=True)
class PlainStep:
    """The loss and gradient of the plain call of a model.

    Args:
        before: The projection of each trained parameter, by name.
        gradients: The projection of each parameter's gradient; None where it has none.
        lr: The learning rate of the steps that are compared with this one.
        decay: The weight decay of these steps, which shows whether a parameter without a gradient is left alone.
        epsilon: The machine epsilon of the least precise parameter.
    """

    loss: float
    before: Mapping[str, Tensor]
    gradients: Mapping[str, Tensor | None]
    lr: float
    decay: float
    epsilon: float

    def as_step(self) -> Step:
        """Return the `Step` that SGD with this gradient, learning rate and weight decay produces."""
        after = dict(self.before)
        for name, gradient in self.gradients.items():
            if gradient is not None:
                after[name] = after[name] - self.lr * (gradient + self.decay * after[name])
        return Step(self.loss, after)

    def compare(self, step: Step) -> Difference:
        """Return how another step differs from this one."""
        if missing := self.before.keys() - step.parameters.keys():
            return Difference(1.0, f"`{min(missing)}` is not trained")
        found, expected = dict[str, Tensor](), dict[str, Tensor]()
        for name, before in self.before.items():
            change, gradient = before - step.parameters[name], self.gradients[name]
            is_changed = _norm(change) > 1e-3 * _norm(before)
            if gradient is None and is_changed:
                return Difference(1.0, f"`{name}` is changed, although it has no gradient")
            expected[name] = torch.zeros_like(before) if gradient is None else gradient
            found[name] = change / self.lr - (0 if gradient is None else self.decay * before)
        if step.is_proportional and (squares := sum(_norm(each) ** 2 for each in found.values())):
            factor = sum(float(found[name] @ each) for name, each in expected.items()) / squares
            found = {name: each * abs(factor) for name, each in found.items()}
        return self._compare_gradients(found, expected, step.loss)

    def _compare_gradients(
        self, found: Mapping[str, Tensor], expected: Mapping[str, Tensor], loss: float | None
    ) -> Difference:
        """Return the relative gradient error, with a message if a gradient or the loss exceeds its tolerance."""
        errors = {name: _norm(found[name] - each) for name, each in expected.items()}
        whole, rounding = math.hypot(*map(_norm, expected.values())), 16 * self.epsilon
        error = math.hypot(*errors.values())
        relative = error / max(whole, _NEGLIGIBLE)
        if not error <= max(_OF_ALL, rounding) * whole + _NEGLIGIBLE:
            return Difference(relative, f"the gradient differs by {relative:.1%}")
        for name, each in errors.items():
            own = _norm(expected[name])
            if each > _OF_ONE * own + max(_OF_ALL / 50, rounding) * whole + _NEGLIGIBLE:
                return Difference(relative, f"the gradient of `{name}` differs by {each / max(own, each):.1%}")
        if loss is not None and not math.isclose(loss, self.loss, rel_tol=max(_OF_LOSS, rounding), abs_tol=_NEGLIGIBLE):
            return Difference(relative, f"the loss is {loss:.5g} instead of {self.loss:.5g}")
        return Difference(relative)


def project(tensor: Tensor) -> Tensor:
    """Return a fixed random linear projection of a tensor, in float64, with about the same norm."""
    tensor = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    flat = (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).reshape(-1)
    rows = len(flat) // _WIDTH
    if rows < 2:
        return flat.cpu().double().clone()
    weights = torch.randn(rows, generator=torch.Generator().manual_seed(0)).to(flat.device)
    whole, rest = flat[: rows * _WIDTH].view(rows, _WIDTH), flat[rows * _WIDTH :]
    return torch.cat([weights @ whole.float(), rest.float()]).cpu().double()


def _norm(tensor: Tensor) -> float:
    return float(torch.linalg.vector_norm(tensor))
