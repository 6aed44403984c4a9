"""Chooses between emulated GPUs and, with QUORATE_REAL_GPUS=1, those of the machine.

`python -m tests.gpu.machine` says whether the machine has enough for `make test-gpu`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests import emulated_gpu
from tests.emulated_gpu import memory

IS_REAL = os.environ.get("QUORATE_REAL_GPUS") == "1"
_FEWEST = 2
_MOST = 6  # FSDP2 at three sites


def require_gpus(count: int) -> None:
    """Skip a test that needs more real GPUs than there are."""
    if IS_REAL and torch.cuda.device_count() < count:
        pytest.skip(f"needs {count} GPUs, and this machine has {torch.cuda.device_count()}")


def use_gpus(patch: pytest.MonkeyPatch, count: int) -> None:
    """Give this process at least `count` GPUs."""
    require_gpus(count)
    if not IS_REAL:
        emulated_gpu.install(patch, gpus=count)


@contextmanager
def use_kernels() -> Iterator[None]:
    """Let a rank use Triton's kernels, as one on a real GPU always does."""
    with pytest.MonkeyPatch.context() as patch:
        if not IS_REAL:
            emulated_gpu.use_triton(patch)
        yield


def start_rank() -> None:
    """Give this rank the GPU of its `LOCAL_RANK`, as a script does."""
    if not IS_REAL and not memory.GPUS:
        emulated_gpu.install(pytest.MonkeyPatch(), gpus=int(os.environ["WORLD_SIZE"]))
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))


def join_nccl() -> int:
    """Join a process group that has only NCCL, as frameworks make it, unless there is one; return the rank."""
    start_rank()
    if not dist.is_initialized():
        dist.init_process_group("nccl", timeout=timedelta(seconds=120))
    return dist.get_rank()


def main() -> None:
    count = torch.cuda.device_count()
    if count < _FEWEST:
        sys.exit(
            f"error: these tests need at least {_FEWEST} GPUs, and torch {torch.__version__} finds {count}\n"
            "hint: check `nvidia-smi`, and that torch is built for CUDA; `make test-all` runs them on emulated GPUs"
        )
    if count < _MOST:
        print(f"This machine has {count} GPUs. Tests that need more, up to {_MOST}, are skipped and listed at the end.")


if __name__ == "__main__":
    main()
