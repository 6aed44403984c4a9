"""Moves the parts of a task between devices. A task holds all of them on the CPU; the run chooses the device."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.tasks.data import Data


def _list_tensors(part: object) -> list[Tensor]:
    """Return the tensors of a module, the arguments of a `partial` that are tensors, or a tensor itself."""
    values: list[Any] = [part]
    if isinstance(part, nn.Module):
        values = [*part.parameters(), *part.buffers()]
    elif isinstance(part, partial):
        values = [*part.args, *part.keywords.values()]
    return [each for each in values if isinstance(each, Tensor)]


def find_gpu(part: object) -> torch.device | None:
    """Return a GPU on which a tensor, a module or a `partial` has values; None if there is none."""
    devices = (each.device for each in _list_tensors(part))
    return next((each for each in devices if each.type not in ("cpu", "meta")), None)


def copy_to_device[T](part: T, device: torch.device | str) -> T:
    """Return a tensor, a module or a `partial` on a device, and anything else as it is; the original is unchanged."""
    if isinstance(part, Tensor):
        return cast(T, part.to(device))
    if isinstance(part, nn.Module):
        return cast(T, copy.deepcopy(part).to(device))
    if not isinstance(part, partial) or not _list_tensors(part):
        return part
    arguments = [copy_to_device(each, device) for each in part.args]
    keywords = {name: copy_to_device(each, device) for name, each in part.keywords.items()}
    moved = partial(part.func, *arguments, **keywords)
    vars(moved).update(vars(part))
    return cast(T, moved)


def copy_to_host[T](part: T) -> T:
    """Return a copy on the CPU of a loss or metric that is on a GPU; otherwise the object itself."""
    if find_gpu(part) is None:
        return part
    return copy_to_device(part, "cpu")


def copy_data_to_host(data: Data) -> Data:
    """Return a copy on the CPU of data with tensors on a GPU; otherwise the data themselves."""
    moved = {name: each.cpu() for name, each in vars(data).items() if isinstance(each, Tensor) and find_gpu(each)}
    if not moved:
        return data
    copied = copy.copy(data)
    vars(copied).update(moved)
    return copied


def move_loss(loss: Callable[..., Tensor], device: torch.device | str) -> Callable[..., Tensor]:
    """Return a copy of a loss with its tensors, such as class weights, on a device; the original is unchanged.

    Raises:
        RecipeError: if the loss has trainable parameters, and the device is a GPU.
    """
    if torch.device(device).type == "cpu":
        return loss
    if isinstance(loss, nn.Module) and any(each.requires_grad for each in loss.parameters()):
        raise RecipeError(
            "the loss has parameters to train, but evaluations compute it on the CPU, and training on a GPU",
            "move these parameters into the model, or train with --device cpu",
        )
    return copy_to_device(loss, device)
