"""The choice of the device on which a model computes: the CPU, unless a GPU is requested."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from quorate.core.errors import RecipeError
from quorate.core.limits import THREADS

if TYPE_CHECKING:
    from torch import device as Device
    from torch import nn

NAMES = "cpu|auto|mps|cuda(?::(?:0|[1-9][0-9]{0,3}))?"
"""The regular expression for the names of devices."""


def check_options(device: str | None, threads: int | None) -> None:
    """Validate the form of a device name and a thread count; None means the default.

    Raises:
        RecipeError: if a value is invalid; the message lists the accepted ones.
    """
    if device is not None and not re.fullmatch(NAMES, device):
        raise RecipeError(f"--device takes cpu, cuda, cuda:N, mps or auto; got `{device}`", "--device cuda")
    if threads is not None and (type(threads) is not int or not 1 <= threads <= THREADS):
        raise RecipeError(f"--threads takes a whole number from 1 to {THREADS}; got {threads!r}", "--threads 4")


def count_gpus() -> int:
    """Return the number of CUDA devices that PyTorch can use."""
    import torch

    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def resolve_device(device: str | None, option: str = "--device {}") -> str:
    """Return "cpu", "cuda:N" or "mps" for the name of a device.

    Args:
        device: The name; "auto" selects the first CUDA device if there is one, and None the CPU.
        option: Template of the option as the user typed it, for error messages.

    Raises:
        RecipeError: if this machine has no such device.
    """
    check_options(device, None)
    if device is None or device == "cpu":
        return "cpu"
    if device == "mps":
        import torch

        if not torch.backends.mps.is_available():
            problem = "but PyTorch finds no Apple GPU on this machine"
            raise RecipeError(f"`{option.format(device)}` is given, {problem}", option.format("cpu"))
        return device
    gpus, index = count_gpus(), int(device.partition(":")[2] or 0)
    if device == "auto" and not gpus:
        return "cpu"
    if index >= gpus:
        found = f"only {gpus}, numbered from 0" if gpus else "no GPU on this machine"
        raise RecipeError(
            f"`{option.format(device)}` is given, but PyTorch finds {found}", option.format("cuda" if gpus else "cpu")
        )
    return f"cuda:{index}"


def describe_unused_gpu(option: str = "--device {}") -> list[str]:
    """Return a hint that a GPU is available, for a user who chose no device; [] without a CUDA device.

    Args:
        option: Template of the option that selects a device.
    """
    return [f"computing on the CPU; this machine has a GPU, which {option.format('cuda')} uses"] if count_gpus() else []


def move_model(model: nn.Module, device: Device | str) -> None:
    """Move a model to a device, in place.

    Raises:
        RecipeError: if the device lacks the model's dtype, or the memory for it.
    """
    import torch

    dtypes = {each.dtype for each in (*model.parameters(), *model.buffers())}
    if torch.device(device).type == "mps" and dtypes & {torch.float64, torch.complex128}:
        raise RecipeError("the model has float64 tensors, which Apple's GPU (mps) does not support", "--device cpu")
    try:
        model.to(device)
    except torch.OutOfMemoryError as error:
        raise RecipeError(f"the model does not fit into the free memory of {device}", "--device cpu") from error


def find_device(module: nn.Module) -> Device:
    """Return the device of a module's first parameter; the CPU if it has none."""
    import torch

    return next((each.device for each in module.parameters()), torch.device("cpu"))
