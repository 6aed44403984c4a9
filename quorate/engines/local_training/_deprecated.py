"""Deprecated backward passes of single layers, computed by autograd; see `core/old_names.txt`."""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite

import torch
from torch import Tensor, nn
from torch.func import functional_call

from quorate.core.layout import Layout
from quorate.engines.local_training.layers import ELEMENTWISE, ParameterSlice, has_hooks, parameter_slices
from quorate.engines.local_training.losses import BatchedLoss
from quorate.engines.local_training.steps import UpdateRule
from quorate.federated.local import LocalWork
from quorate.tasks import Data
from quorate.training.batched_gradients import stacked_gradients
from quorate.training.gradient import Gradient, Objective

_LAYERS = (nn.Linear, nn.Conv2d, nn.MaxPool2d, nn.AvgPool2d, nn.Flatten, nn.Unflatten, nn.Identity, *ELEMENTWISE)


def mlp_gradients(
    objective: Objective, layout: Layout, parameters: Tensor, x: Tensor, y: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the losses (n,) and gradients (n, d) of n replicas, with parameters (d,) or (n, d), on x (n, b, ...)."""
    n, b = x.shape[:2]
    gradient = Gradient(objective, layout, Data(x.reshape(n * b, -1), y.flatten(0, 1)))
    return stacked_gradients(gradient, parameters, torch.arange(n * b).view(n, b))


@dataclass(frozen=True)
class ConvNet:
    """A sequence of layers, each with its parameter name prefix, and the parameters' slices in the flat vector."""

    modules: tuple[tuple[str, nn.Module], ...]
    parameters: dict[str, ParameterSlice]

    def train(
        self, work: LocalWork, rule: UpdateRule, data: Data, batched_loss: BatchedLoss
    ) -> tuple[Tensor, list[float]]:
        """Run a client's local steps, and return its parameters (d,) and the losses.

        Training stops at the first non-finite loss.
        """
        flat, history = work.start.clone(), list[float]()
        for batch in work.batches:
            x, leaf = data.x[batch.indices], flat.detach().requires_grad_()
            with torch.enable_grad():
                for prefix, module in self.modules:
                    views = {name: self.parameters[prefix + name].view(leaf) for name, _ in module.named_parameters()}
                    x = functional_call(module, views, (x,))
            scale = x.new_full((1, batch.size), 1 / batch.size)
            loss, slopes = batched_loss(x.detach()[None], data.y[batch.indices][None], [batch.size], scale)
            history.append(loss.item() + rule.l2 / 2 * float(flat.square().sum()))
            if not isfinite(history[-1]):
                break
            after = rule.decay * flat - rule.lr * torch.autograd.grad(x, leaf, slopes[0])[0]
            after += 0 if rule.correction is None else rule.correction[0]
            for place in filter(rule.trains, self.parameters.values()):
                flat[place.entries] = after[place.entries]
        return flat, history


def convnet_of(objective: Objective, layout: Layout) -> ConvNet | None:
    """Return a model as a sequence of layers; None if it has other layers, hooks, or shared or frozen parameters."""
    named = objective.model.named_modules(prefix="model", remove_duplicate=False)
    modules = tuple((f"{name}.", module) for name, module in named if type(module) is not nn.Sequential)
    if any(type(module) not in _LAYERS for _, module in modules) or any(map(has_hooks, objective.modules())):
        return None
    names = {prefix + name for prefix, module in modules for name, _ in module.named_parameters()}
    places = parameter_slices(layout)
    return ConvNet(modules, places) if names == places.keys() else None
