"""One forward and one backward pass on a micro-batch. The host waits for a GPU only once, after both are queued."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.precision import use_backward_precision, use_precision
from quorate.core.settings import TrainingSettings
from quorate.tasks.models.frozen_weights import FrozenWeight
from quorate.training.backward import Backward
from quorate.training.losses.loss_weights import Observer, Weighting
from quorate.training.task_errors import TaskError, describe_exception, report_failure, require_finite, require_scalar

if TYPE_CHECKING:
    from quorate.training.activation_checkpointing import ActivationCheckpoints


class PassResult(NamedTuple):
    """The result of a forward and a backward pass.

    Args:
        gradients: The flat gradient of each parameter.
        has_overflow: Whether a gradient is not finite; it is checked with float16 only.
    """

    loss: float
    gradients: list[Tensor]
    has_overflow: bool = False


class Passes:
    """Runs the passes of an `Objective` as [training] says.

    Raises:
        RecipeError: if `compile` is set, but the model can't be compiled.
    """

    def __init__(
        self,
        objective: nn.Module,
        settings: TrainingSettings,
        backward: Backward,
        checkpoints: ActivationCheckpoints | None,
    ) -> None:
        self._objective = objective
        self._precision = settings.precision
        self._backward = backward
        self._checkpoints = checkpoints
        self._compiled: Callable[..., Any] | None = None
        if not settings.compile:
            return
        if checkpoints is not None or objective.no_peek is not None:
            raise RecipeError(
                "[training] `compile` can't be combined with `checkpoint_activations` or [distance_correlation]",
                "leave one of them out",
            )
        if any(isinstance(each, FrozenWeight) for each in objective.parameters()):
            raise RecipeError(
                "[training] `compile` does not support frozen weights that are stored in 16 or 4 bits",
                "leave out `compile`",
            )
        self._compiled = torch.compile(objective.get_submodule("model"))

    def run(
        self, x: Any, y: Any, weighting: Weighting | None, *, share: float, is_trial: bool, scale: float = 1.0
    ) -> PassResult:
        """Compute the loss, and its gradients times `share`.

        Args:
            is_trial: Whether the pass serves a check or a measurement, for which the model is not compiled.
            scale: The loss scale of float16, by which the gradients are divided again.
        """
        loss = self._run_forward(x, y, weighting, is_trial)
        if loss.is_cpu or not loss.requires_grad:
            require_finite(loss.item())
        gradients = self._run_backward(loss, share, scale)
        if self._precision == "float16":
            result = _unscale(loss, gradients, scale)
        else:
            result = PassResult(loss.item(), gradients)
        require_finite(result.loss)
        if self._checkpoints is not None:
            self._checkpoints.verify()
        return result

    def _run_forward(self, x: Any, y: Any, weighting: Weighting | None, is_trial: bool) -> Tensor:
        """Return the scalar loss."""
        checkpointing: AbstractContextManager[None] = nullcontext()
        if self._checkpoints is not None:
            checkpointing = self._checkpoints.apply(is_weighted=weighting is not None)
        compiled = self._compiled
        # Terms of a loss are recognised by their source lines, which compiled code does not have.
        if is_trial or (weighting is not None and weighting.intercepts_calls):
            compiled = None
        with report_failure(), checkpointing:
            return require_scalar(compute_loss(self._objective, self._precision, x, y, weighting, compiled))

    def _run_backward(self, loss: Tensor, share: float, scale: float) -> list[Tensor]:
        """Return each parameter's flat gradient, times `share` and `scale`."""
        if not loss.requires_grad:
            raise TaskError(
                "the loss does not depend on the model's parameters", "leave out `.item()`, `.detach()` and `no_grad`"
            )
        if share != 1:
            loss = loss / (1 / share)
        if scale != 1:
            loss = loss * scale
        try:
            with use_backward_precision(self._precision, loss.device):
                gradients = self._backward(loss)
        except Exception as error:
            raise TaskError(f"the gradient of the loss failed: {describe_exception(error)}") from error
        return [_flatten(gradient) for gradient in gradients]


def compute_loss(
    objective: nn.Module,
    precision: str,
    x: Any,
    y: Any,
    observer: Observer | None = None,
    compiled: Callable[..., Any] | None = None,
) -> Any:
    """Run the objective on a batch in a precision; see `Objective.forward`."""
    if precision == "float32":
        return objective(x, y, observer, compiled)
    with use_precision(precision, next(objective.parameters()).device):
        return objective(x, y, observer, compiled)


def _unscale(loss: Tensor, gradients: list[Tensor], scale: float) -> PassResult:
    """Divide flat gradients by the loss scale, and check them for an overflow."""
    if loss.is_cpu:
        unscaled = [each / scale for each in gradients]
        return PassResult(loss.item(), unscaled, not all(each.isfinite().all() for each in unscaled))
    joined = torch.cat(gradients).div_(scale)
    is_finite = torch.linalg.vector_norm(joined, math.inf).isfinite()
    value, flag = torch.stack([loss.detach(), is_finite.to(loss.dtype)]).tolist()
    return PassResult(value, list(joined.split([len(each) for each in gradients])), not flag)


def _flatten(gradient: Tensor) -> Tensor:
    """Return a parameter's gradient as a dense vector."""
    if gradient.is_sparse:
        gradient = gradient.to_dense()
    return gradient.reshape(-1)
