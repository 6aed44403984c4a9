"""Finds the model and the optimizers inside the wrappers of PyTorch and of training frameworks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS, Optimizer

from quorate.core import torch_internals as internals
from quorate.core.errors import QuorateError
from quorate.loops.script import search
from quorate.loops.script.hooks import hide_from_copies, replace_attributes, replace_methods
from quorate.loops.script.opacus_internals import get_wrapped_module
from quorate.loops.script.sharding import reshard
from quorate.training.miniature import list_parameters

_FRAMEWORKS = ("accelerate.", "lightning.", "lightning_fabric.", "pytorch_lightning.", "opacus.")
_Context = Callable[[], AbstractContextManager[Any]]


def unwrap_model(model: nn.Module) -> nn.Module:
    """Return the module inside `DistributedDataParallel` and `torch.compile`."""
    if not isinstance(model, nn.Module):
        raise QuorateError(
            f"the model must be a `torch.nn.Module`, but is a `{type(model).__name__}`",
            "put several models into one `torch.nn.ModuleList`",
        )
    if isinstance(model, DistributedDataParallel):
        return unwrap_model(model.module)
    if _has_base(model, "AbstractGradSampleModule"):  # of Opacus
        return unwrap_model(get_wrapped_module(model))
    inner = internals.find_compiled_child(model)
    return model if inner is None else unwrap_model(inner)


def _list_given(given: Any) -> list[Any]:
    """Return the optimizers of a list or of a container, or else the only one."""
    items = given if isinstance(given, Sequence) else [given]
    return [each for item in items for each in search.list_members(item) or [item]]


def unwrap_optimizers(given: Any) -> list[Optimizer]:
    """Return the underlying PyTorch optimizers, given one optimizer or a list, possibly inside framework wrappers.

    Raises:
        QuorateError: If one is not a PyTorch optimizer, or is one that the workers can't use.
    """
    found = [_unwrap_optimizer(each) for each in _list_given(given)]
    if not found:
        raise QuorateError("there is no optimizer", "pass the optimizer of the loop, or a list of its optimizers")
    return found


def _find_inner(optimizer: Any) -> Optimizer | None:
    """Return the optimizer that an object wraps."""
    candidates = (getattr(optimizer, name, None) for name in search.INNER_OPTIMIZERS)
    return next((each for each in candidates if isinstance(each, Optimizer) and each is not optimizer), None)


def _unwrap_optimizer(optimizer: Any) -> Optimizer:
    """Return the innermost wrapped optimizer; raise for LBFGS, `ZeroRedundancyOptimizer` or a non-optimizer."""
    inner = _find_inner(optimizer)
    if inner is not None:
        return _unwrap_optimizer(inner)
    if isinstance(optimizer, LBFGS):
        raise QuorateError(
            "LBFGS computes several gradients in a step, which workers can't exchange", "use SGD or Adam"
        )
    if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
        raise QuorateError(
            "`ZeroRedundancyOptimizer` synchronises all workers in every step by itself",
            "use the plain optimizer; to save memory, shard the model within each site with FSDP2",
        )
    if not internals.has_step_hooks(optimizer):
        if isinstance(optimizer, Optimizer):
            raise QuorateError(
                f"`{type(optimizer).__name__}` has not called `Optimizer.__init__`, so it has no step hooks",
                "pass the optimizer that it wraps",
            )
        raise QuorateError(
            f"`{type(optimizer).__name__}` is not a `torch.optim.Optimizer`, and does not wrap one",
            "pass the optimizer of the loop, or a list of its optimizers",
        )
    return optimizer  # type: ignore[no-any-return]


def _has_base(value: Any, name: str) -> bool:
    return any(each.__name__ == name for each in type(value).__mro__)


def _list_noisy_optimizers(given: Any) -> list[Any]:
    """Return for each optimizer that of Opacus around it, or None."""
    found = []
    for optimizer in _list_given(given):
        layer = optimizer
        while layer is not None and not _has_base(layer, "DPOptimizer"):
            layer = _find_inner(layer)
        found.append(layer)
    return found


def _list_layers(given: Any) -> list[list[Optimizer]]:
    """Return for each optimizer those that wrap it, outermost first, and then itself; a framework's only pass it on."""
    found = []
    for optimizer in _list_given(given):
        layers = [optimizer]
        while (inner := _find_inner(layers[-1])) is not None:
            layers.append(inner)
        own = [each for each in layers[:-1] if not type(each).__module__.startswith(_FRAMEWORKS)]
        found.append([each for each in own if isinstance(each, Optimizer) and hasattr(each, "state")] + layers[-1:])
    return found


def _require_own_optimizers(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raise if no optimizer has a parameter of the model."""
    reshard(model)
    held = {id(each) for optimizer in optimizers for each in list_parameters(optimizer)}
    if held.isdisjoint(map(id, model.parameters())):
        raise QuorateError(
            "the optimizer has no parameter of the model",
            "create it with `model.parameters()`, after the model has been moved or sharded",
        )


def _count_optimizer_steps(optimizer: Optimizer) -> int:
    """Return the steps in an optimizer's state, as after loading a checkpoint; 0 if it counts none, like SGD."""
    first = next(iter(optimizer.state.values()), None)
    return int(first.get("step", 0)) if isinstance(first, dict) else 0


def _name_parameters(model: nn.Module, parameters: Iterable[Tensor]) -> dict[str, Tensor]:
    """Return an optimizer's parameters by name, in the model's order; then those that are not the model's."""
    held = {id(each): each for each in parameters}
    named = {internals.get_uncompiled_name(name): each for name, each in model.named_parameters()}
    found = {name: held.pop(id(each)) for name, each in named.items() if id(each) in held}
    return found | {f"parameter {number} of the optimizer": each for number, each in enumerate(held.values())}


def find_ddp_wrappers(model: nn.Module) -> list[DistributedDataParallel]:
    """Return the `DistributedDataParallel` modules around a model or its parts; torch keeps no list of them."""
    return search.find_wrappers(model)


def _require_dynamic_graph(wrapper: DistributedDataParallel) -> None:
    if getattr(wrapper, "static_graph", False):  # a wrapper that is being constructed lacks the attribute
        raise QuorateError(
            "the model is wrapped in `DistributedDataParallel` with `static_graph=True`, which always averages",
            "leave out `static_graph`, or the wrapper",
        )


@contextmanager
def silence_ddp(
    wrapper: DistributedDataParallel, before_forward: Callable[[DistributedDataParallel], None] = lambda _: None
) -> Iterator[None]:
    """Keep a `DistributedDataParallel` from averaging gradients and broadcasting buffers, as its `no_sync` does.

    Args:
        before_forward: Called before each forward pass, when the wrapper's flags say what it would have done.

    Raises:
        QuorateError: If it has a static graph, with which it always averages.
    """
    _require_dynamic_graph(wrapper)
    plain_before: Callable[..., Any] = getattr(wrapper, internals.DDP_BEFORE_FORWARD)
    plain_after: Callable[..., Any] = getattr(wrapper, internals.DDP_AFTER_FORWARD)
    silent = {"require_backward_grad_sync": False, "require_forward_param_sync": False}
    synchronised = getattr(wrapper, "require_backward_grad_sync", True)

    def before(*args: Any, **kwargs: Any) -> Any:
        _require_dynamic_graph(wrapper)
        before_forward(wrapper)
        was_joining = internals.is_joining(wrapper)
        internals.set_joining(wrapper, False)
        try:
            with replace_attributes(wrapper, **silent):
                return plain_before(*args, **kwargs)
        finally:
            internals.set_joining(wrapper, was_joining)

    def after(output: Any) -> Any:
        wrapper.require_forward_param_sync = torch.is_grad_enabled() and wrapper.require_backward_grad_sync
        if internals.has_python_reducer(wrapper):
            wrapper.require_backward_grad_sync = False
        with replace_attributes(wrapper, **silent):
            return plain_after(output)

    methods = {internals.DDP_BEFORE_FORWARD: before, internals.DDP_AFTER_FORWARD: after}
    with replace_methods(wrapper, **methods), hide_from_copies([wrapper]):
        try:
            yield
        finally:
            wrapper.require_backward_grad_sync = synchronised
            wrapper.require_forward_param_sync = True


@contextmanager
def wrap_saving(
    accelerator: Any, context: Callable[[], AbstractContextManager[Any]], *, for_model: _Context | None = None
) -> Iterator[None]:
    """Run the methods `save_state` and `save_model` of an `accelerate.Accelerator` within a context.

    Its `load_state` reads into host memory meanwhile, because a checkpoint may hold the state of several workers.

    Args:
        for_model: Returns the context of `save_model`, if that is another.
    """

    def wrap(method: Callable[..., Any], context: _Context) -> Callable[..., Any]:
        """Wrap one of the accelerator's saving methods so that it runs inside `context()`."""

        @wraps(method)
        def save(*args: Any, **kwargs: Any) -> Any:
            """Call the original saving method inside `context()`."""
            with context():
                return method(*args, **kwargs)

        return save

    saving = {
        "save_state": wrap(accelerator.save_state, context),
        "save_model": wrap(accelerator.save_model, for_model or context),
    }
    with replace_attributes(accelerator, load_state=partial(accelerator.load_state, map_location="cpu"), **saving):
        yield
