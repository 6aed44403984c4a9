"""The adversary's copy of the model: gradients as differentiable functions of samples, and recorded layer calls."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad

from quorate.core.global_generators import preserve_rng_state
from quorate.core.layout import Layout
from quorate.privacy.leakage import Knowledge
from quorate.tasks import logits
from quorate.training.distance_correlation import MIN_SAMPLES
from quorate.training.gradient import Objective, apply
from quorate.training.model_building import build_model

_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


@dataclass(frozen=True)
class Call:
    """A call of a layer in a forward pass.

    Args:
        weight: name of the layer's weight in the layout.
        bias: name of the layer's bias; None if it has no trained bias.
        given: the input.
        returned: the output.
    """

    weight: str
    bias: str | None
    given: Tensor
    returned: Tensor


class KnownModel:
    """The adversary's copy of a task's model and loss, at given parameters.

    Dropout is inactive, as an adversary can't know what it has dropped. Batch normalisation takes the moments of the
    batch, as in training.

    Args:
        knowledge: the recipe.
        parameters: (d,), with the buffers that training changes as last entries.
        dtype: the dtype to compute in; None: that of the parameters.
    """

    def __init__(self, knowledge: Knowledge, parameters: Tensor, dtype: torch.dtype | None = None) -> None:
        """Copy the model and loss with frozen `parameters`, in evaluation mode except for batch norm layers."""
        self.layout: Layout = knowledge.layout.parameters
        self.dtype = dtype or parameters.dtype
        self.parameters = parameters[: self.layout.numel].detach().to(self.dtype)
        self.objective = _copy_objective(knowledge).to(self.dtype).eval()
        self.fewest = 1 if self.objective.no_peek is None else MIN_SAMPLES
        """Minimum number of samples for which the loss is defined."""
        self.has_batch_norm = False
        for module in self.objective.modules():
            if isinstance(module, nn.Embedding | nn.EmbeddingBag):
                module.sparse = False  # `torch.func` needs dense gradients
            if isinstance(module, _BATCH_NORMS):
                self.has_batch_norm = True
                module.train()
        named: dict[str, Tensor] = {**dict(self.objective.named_buffers()), **dict(self.objective.named_parameters())}
        own = all(name in named for name, _, _ in knowledge.layout.places)
        self._prefix = "" if own else "model."  # the layout may be that of the model alone
        self.objective.requires_grad_(False)
        for name, value in knowledge.layout.views(parameters.detach()).items():
            named[self._prefix + name].copy_(value)

    def loss(self, flat: Tensor, x: Any, y: Tensor) -> Tensor:
        """Return the mean loss of samples at parameters (d,), with the l2 penalty."""
        state = {self._prefix + name: view for name, view in self.layout.views(flat).items()}
        if self.has_batch_norm:
            state |= {name: value.clone() for name, value in self.objective.named_buffers()}
        return functional_call(self.objective, state, (x, y))  # type: ignore[no-any-return]

    def gradient(self, flat: Tensor, x: Any, y: Tensor) -> Tensor:
        """Return the gradient (d,) of the mean loss, which is itself differentiable by samples and parameters."""
        return grad(self.loss)(flat, x, y)  # type: ignore[no-any-return]

    def outputs(self, x: Any) -> Tensor:
        """Return the model's outputs for samples."""
        with torch.no_grad():
            return logits(apply(self.objective.model, x))

    def calls(self, kind: type[nn.Module], x: Any) -> list[Call]:
        """Run a forward pass, and return the recorded calls of all trained layers of type `kind`, in order.

        Inputs and outputs are differentiable by samples that require a gradient.
        """
        names = {id(value): name.removeprefix(self._prefix) for name, value in self.objective.named_parameters()}
        placed, found = {name for name, _, _ in self.layout.places}, list[Call]()

        def layout_name(value: object) -> str | None:
            """Return a parameter's name in the layout, or None if it is not in the layout."""
            name = names.get(id(value))
            return name if name in placed else None

        def record(module: nn.Module, given: tuple[Any, ...], returned: Any) -> None:
            """Record a trained layer's parameter names, input and output, as a forward hook."""
            weight = layout_name(module.weight)
            if weight is not None and given:
                found.append(Call(weight, layout_name(getattr(module, "bias", None)), given[0], returned))

        hooks = [each.register_forward_hook(record) for each in self.objective.modules() if isinstance(each, kind)]
        try:
            apply(self.objective.model, x)
        finally:
            for hook in hooks:
                hook.remove()
        return found


def _copy_objective(knowledge: Knowledge) -> Objective:
    """Return a private copy of model and loss, with the run's frozen parameters if the layout holds the module."""
    module, task = knowledge.layout.module, knowledge.task
    if isinstance(module, Objective):
        return copy.deepcopy(module)
    if module is not None:
        return Objective(copy.deepcopy(module), task.loss, task.l2)
    with preserve_rng_state("cpu"):
        return Objective(build_model(task.model), task.loss, task.l2)
