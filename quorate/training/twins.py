"""Miniature copies of an optimizer with equal weights and gradients, so that a trial can vary one thing."""

from __future__ import annotations

import contextlib
import inspect
import io
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core import global_generators
from quorate.training.miniature import list_parameters, make_miniature

GRADIENT = 8.0
"""The size of a twin's gradients: far above the weights, so that weight decay changes no gradient's sign."""
_WIDTH = 16
_WHOLE = 1 << 22  # entries up to which an optimizer whose miniature fails is tried at its full size


def try_miniatures[Found](
    optimizer: Optimizer, observe: Callable[[Callable[..., Optimizer]], Found], needs_all: bool = True
) -> tuple[list[Found], str]:
    """Return what a function finds with a maker of miniatures, without and with the state, and the last error.

    Args:
        needs_all: Whether to go on after the first result.
    """
    widths: list[int | None] = [_WIDTH]
    if sum(each.numel() for each in list_parameters(optimizer)) <= _WHOLE:
        widths.append(None)
    # A constructor may have put master weights into the state. But after many steps, a state hides a slow pull.
    with_state = [False, True] if optimizer.state else [False]
    found: list[Found] = []
    failure = ""
    for width in widths:
        for keeps_state in with_state:
            if found and not needs_all:
                break
            try:
                with _isolate():
                    found.append(observe(partial(make_miniature, optimizer, width, keeps_state)))
            except Exception as error:  # of any optimizer's code
                failure = f"{type(error).__name__}: {error}"[:200]
        if found:
            break
    return found, failure


@contextlib.contextmanager
def _isolate() -> Iterator[None]:
    """Keep steps from printing, from being compiled for each new shape, and from using up random numbers."""
    before = global_generators.RandomState()
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            contextlib.redirect_stdout(io.StringIO()),
            torch.compiler.set_stance("force_eager"),
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            yield
    finally:
        before.restore()


class Twin:
    """A miniature with random weights; all twins draw the same weights and gradients."""

    def __init__(self, make: Callable[[], Optimizer], rate: float) -> None:
        self._optimizer = make()
        self._generator = torch.Generator("cpu").manual_seed(0)
        self._steps = 0
        self.groups = self._optimizer.param_groups
        for group in self.groups:
            group.update(_list_counters(self._optimizer))
        self.set("lr", rate)
        self.set("weight_decay", 0.0)
        if hasattr(self._optimizer, "train"):  # a schedule-free one steps only in this mode
            self._optimizer.train()
        self.parameters = [each for each in list_parameters(self._optimizer) if _can_train(each)]
        for each in self.parameters:
            each.copy_(self.draw(each))
        self.gradients = [GRADIENT * self.draw(each) for each in self.parameters]

    def draw(self, like: Tensor) -> Tensor:
        """Return random values between 0.5 and 1.5, with random signs."""
        values = 2 * torch.rand(like.shape, generator=self._generator, device="cpu") - 1
        return (values + values.sign() / 2).to(like)

    def set(self, key: str, value: float) -> None:
        """Change a setting of the groups that have it."""
        for group in (*self.groups, self._optimizer.defaults):
            if group.get(key) is not None:
                group[key] = 0 * group[key] + value  # a tensor stays one

    def list_states(self, key: str | None = None) -> list[tuple[str, Tensor]]:
        """Return the entries of the state that have a number for each weight, after their keys; or those of a key."""
        found = []
        for parameter in self.parameters:
            for name, each in self._optimizer.state.get(parameter, {}).items():
                if type(each) is Tensor and each.is_floating_point() and each.shape == parameter.shape:
                    found.append((name, each))
        return [each for each in found if key in (None, each[0])]

    def step(self, decay: float = 0.0, factor: float | None = None) -> None:
        """Make a step; `decay` times the weights is added to the gradients.

        Args:
            factor: That of the gradients; None lets their signs alternate.
        """
        if factor is None:
            factor = (-1) ** self._steps
        for parameter, gradient in zip(self.parameters, self.gradients, strict=True):
            parameter.grad = torch.add(decay * parameter, gradient, alpha=factor)
            if isinstance(self._optimizer, torch.optim.SparseAdam):
                parameter.grad = parameter.grad.to_sparse(1)
        self._steps += 1
        with global_generators.preserve_rng_state(self.parameters[0].device):  # so all twins round alike
            self._optimizer.step()

    def read(self) -> list[Tensor]:
        """Return the flat weights of each group, in host memory."""
        return [flatten_tensors([each for each in group["params"] if _can_train(each)]) for group in self.groups]

    def read_by_kind(self) -> list[Tensor]:
        """Return the flat weights of each kind that an optimizer may treat in its own way, in host memory."""
        kinds: dict[Any, list[Tensor]] = {}
        for number, group in enumerate(self.groups):
            for each in filter(_can_train, group["params"]):
                kinds.setdefault((number, each.dtype, each.dim() > 1), []).append(each)
        return [flatten_tensors(each) for each in kinds.values()]


def _list_counters(optimizer: Optimizer) -> dict[str, Any]:
    """Return the first values of what a resumed optimizer may have counted in its groups.

    An argument of the constructor is a setting instead, such as a momentum that only some groups have.
    """
    settings = {name for kind in type(optimizer).__mro__ for name in _list_arguments(kind)}
    return {key: each for key, each in optimizer.defaults.items() if _is_zero(each) and key not in settings}


def _list_arguments(kind: type) -> list[str]:
    constructor = vars(kind).get("__init__")
    return list(inspect.signature(constructor).parameters) if inspect.isfunction(constructor) else []


def _is_zero(value: Any) -> bool:
    return type(value) in (int, float) and value == 0


def _can_train(parameter: Tensor) -> bool:
    return parameter.is_floating_point() or parameter.is_complex()


def flatten_tensors(tensors: Sequence[Tensor]) -> Tensor:
    parts = [each.real.flatten().to(tensors[0].device) for each in tensors]
    return torch.cat(parts).cpu().double() if parts else torch.zeros(0, device="cpu")
