"""The options `--device` and `--threads`, which select where a command computes."""

from __future__ import annotations

from typing import Annotated

import typer

from quorate.cli.options import err_console
from quorate.core.devices import describe_unused_gpu, resolve_device
from quorate.core.errors import RecipeError
from quorate.core.limits import THREADS

Device = Annotated[
    str | None,
    typer.Option(
        "--device",
        metavar="DEVICE",
        help="Where the model computes: cpu, cuda, cuda:N, or auto for a GPU if there is one; `predict` also takes"
        " mps. Default: cpu.",
        show_default=False,
    ),
]
Threads = Annotated[
    int | None,
    typer.Option(
        "--threads",
        min=1,
        max=THREADS,
        help="Threads that compute on the CPU; their number may change the last bits. Default: PyTorch's.",
        show_default=False,
    ),
]
TrainingDevice = Annotated[
    str | None,
    typer.Option(
        "--device",
        metavar="DEVICE",
        help="Where the model computes: cpu, cuda, cuda:N, auto for a GPU if there is one, or mps for Apple's GPU in"
        " federated programs. Default: cpu, unless a recipe, the rules or a stopped run name another.",
        show_default=False,
    ),
]
TrainingThreads = Annotated[
    int | None,
    typer.Option(
        "--threads",
        min=1,
        max=THREADS,
        help="Threads of each process that compute on the CPU; their number may change the last bits. Default: 1,"
        " unless a recipe, the rules or a stopped run name more.",
        show_default=False,
    ),
]


def set_up_device(device: str | None, threads: int | None, *, allows_mps: bool = False) -> str:
    """Set PyTorch's number of threads, and return the device; print a hint if a GPU is left unused by default.

    Raises:
        RecipeError: if this machine has no such device.
    """
    import torch

    if device == "mps" and not allows_mps:
        raise RecipeError("this command does not support Apple's GPU (mps)", "--device cpu")
    found = resolve_device(device)
    if threads is not None:
        torch.set_num_threads(threads)
    for hint in describe_unused_gpu() if device is None else ():
        err_console.print(hint, markup=False)
    return found
