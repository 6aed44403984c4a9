"""The options `--device` and `--threads`, by which a command is told where it computes."""

from __future__ import annotations

import re
from typing import Annotated

import typer

from quorate.cli.options import err_console
from quorate.core.errors import RecipeError
from quorate.core.limits import THREADS

Device = Annotated[
    str | None,
    typer.Option(
        "--device",
        metavar="DEVICE",
        help="Where the model computes: cpu, cuda, cuda:N, or auto for a GPU if there is one. Default: cpu.",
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


def set_up_device(device: str | None, threads: int | None) -> str:
    """Set PyTorch's number of threads, and return "cpu" or "cuda:N"; print a hint if a GPU is left unused by default.

    Raises:
        RecipeError: if this machine has no such device.
    """
    import torch

    named = re.fullmatch("cpu|auto|cuda(?::([0-9]{1,4}))?", "cpu" if device is None else device)
    if named is None:
        raise RecipeError(f"--device takes cpu, cuda, cuda:N or auto; got `{device}`", "--device cuda")
    if threads is not None:
        torch.set_num_threads(threads)
    gpus = torch.cuda.device_count() if device != "cpu" and torch.cuda.is_available() else 0
    if device is None and gpus:
        err_console.print("computing on the CPU; this machine has a GPU, which --device cuda uses", markup=False)
    if device in (None, "cpu") or (device == "auto" and not gpus):
        return "cpu"
    if (index := int(named[1] or 0)) >= gpus:
        found = f"only {gpus}, numbered from 0" if gpus else "no GPU on this machine"
        raise RecipeError(f"--device is {device}, but PyTorch finds {found}", f"--device {'cuda' if gpus else 'cpu'}")
    return f"cuda:{index}"
