"""Searches the heap for objects that a script has not passed on, since models and optimizers don't know their users.

The garbage collector does not list objects that are older than a `gc.freeze()`. The script's variables lead to those.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import DataLoader, Sampler

from quorate.core.torch_internals import LoaderIterator, get_index_sampler, has_loaded_batches, list_inner_schedulers
from quorate.loops.script.reachable import list_reachable

INNER_OPTIMIZERS = ("optimizer", "_optimizer", "base_optimizer", "_base_optimizer", "original_optimizer")
"""The attributes in which wrappers keep an optimizer."""


def _list_instances(base: type) -> list[Any]:
    classes = [base]
    for each in classes:
        classes += type.__subclasses__(each)
    candidates = gc.get_referrers(*classes)
    is_frozen = all(each is not base.__mro__ for each in candidates)  # that tuple is older than any instance
    if is_frozen:
        candidates = candidates + list_reachable()
    return list({id(each): each for each in candidates if issubclass(type(each), base)}.values())


def _find(base: type, is_wanted: Callable[[Any], bool]) -> list[Any]:
    """Return the wanted objects of a class; `is_wanted` may read only what any use of such an object reads."""
    found = []
    for each in _list_instances(base):
        with suppress(Exception):  # it is half constructed, or broken in another way, so no loop can be using it
            if is_wanted(each):
                found.append(each)
    return found


def find_wrappers(model: nn.Module) -> list[DistributedDataParallel]:
    """Return the `DistributedDataParallel` modules around a model or its parts."""
    own = {id(each) for each in model.parameters()}

    def wraps_model(wrapper: DistributedDataParallel) -> bool:
        return hasattr(wrapper, "reducer") and any(id(each) in own for each in wrapper.parameters())

    return _find(DistributedDataParallel, wraps_model)


def is_or_wraps(candidate: Any, optimizer: Optimizer) -> bool:
    """Return whether an object is an optimizer, or a framework's wrapper around it."""
    inner = [getattr(candidate, name, None) for name in INNER_OPTIMIZERS]
    return any(each is optimizer for each in (candidate, *inner, *list_members(candidate)))


def list_members(container: Any) -> list[Optimizer]:
    """Return the optimizers that a container steps and saves in its own place, as torchtitan's does; else nothing."""
    members = getattr(container, "optimizers", None) if isinstance(container, Optimizer) else None
    if not isinstance(members, list | tuple) or type(container).state_dict is Optimizer.state_dict:
        return []
    groups = {id(each) for each in container.param_groups}
    if any(not isinstance(each, Optimizer) or id(each.param_groups[0]) in groups for each in members):
        return []  # it shares their settings, and so is one optimizer
    return list(members)


def find_schedulers(optimizers: Sequence[Optimizer]) -> list[Any]:
    """Return the outermost schedulers of optimizers, in the same order on all workers."""

    def find_owner(scheduler: Any) -> int | None:
        own = getattr(scheduler, "optimizer", None)
        return next((number for number, each in enumerate(optimizers) if is_or_wraps(own, each)), None)

    found = _find(LRScheduler, lambda each: find_owner(each) is not None)
    inner = {id(part) for each in found for part in list_inner_schedulers(each)}
    outer = [each for each in found if id(each) not in inner]
    return sorted(outer, key=lambda each: (isinstance(each, ReduceLROnPlateau), find_owner(each), type(each).__name__))


def find_samplers() -> list[Any]:
    """Return all samplers."""
    return _find(Sampler, lambda each: bool(vars(each)))


def find_scalers() -> list[GradScaler]:
    """Return the gradient scalers that are enabled."""
    return _find(GradScaler, lambda each: each.is_enabled())


def find_iterators() -> list[Any]:
    """Return the iterators of all loaders that have begun a pass."""
    return [each for each in _list_instances(LoaderIterator) if has_loaded_batches(each)]


def find_loaders(iterators: Sequence[Any] | None = None) -> list[DataLoader[Any]]:
    """Return the loaders of some iterators; None stands for all that have begun a pass."""
    if iterators is None:
        iterators = find_iterators()
    samplers = {id(get_index_sampler(each)) for each in iterators}
    if not samplers:
        return []
    return _find(DataLoader, lambda each: id(get_index_sampler(each)) in samplers)
