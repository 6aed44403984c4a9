"""Checks of how a script has set up its GPUs and its process group."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from quorate.core.errors import RunError

_NO_GPU = b"none"


def has_cpu_backend() -> bool:
    """Return whether the default process group takes CPU tensors; that of `init_process_group("nccl")` does not."""
    return "cpu:" in dist.get_backend_config()


def require_separate_gpus(device: torch.device, rank: int, size: int, store: Store) -> None:
    """Raise on all ranks if the models of two are on one GPU, or only some are on GPUs; all must call this.

    Args:
        device: The device of this rank's model.
    """
    is_gpu = device.type == "cuda"
    store.set(f"model-gpu/{rank}", str(torch.cuda.get_device_properties(device).uuid) if is_gpu else _NO_GPU.decode())
    gpus = [store.get(f"model-gpu/{each}") for each in range(size)]
    if set(gpus) == {_NO_GPU} or len(set(gpus) - {_NO_GPU}) == size:
        return
    store.set(f"model-gpu-read/{rank}", "")
    if rank == 0:  # the store may end with this process
        store.wait([f"model-gpu-read/{each}" for each in range(size)])
    if _NO_GPU in gpus:
        raise RunError(
            f"the model of rank {gpus.index(_NO_GPU)} is on no GPU, unlike others, which NCCL can't connect",
            'move all models to GPUs, or create the process group with "gloo" alone',
        )
    second = next(each for each, gpu in enumerate(gpus) if gpus.index(gpu) < each)
    first = gpus.index(gpus[second])
    raise RunError(
        f"the models of ranks {first} and {second} are on the same GPU, but NCCL needs one for each process",
        'call `torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))` before `model.to("cuda")`, and start one process'
        f" per GPU (this machine has {torch.cuda.device_count()})",
    )
