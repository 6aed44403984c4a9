"""Finds out whether all workers compute the same batch in their first step."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from quorate.core.torch_internals import get_calling_ddp, tree_leaves
from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.hooks import Hook
from quorate.loops.script.sharding import get_local

_SPLIT_BATCHES = "iterate over `quorate.split_batches(loader)`, or give the loader a `DistributedSampler`"


class FirstBatch:
    """Records a model's first inputs, or else its gradients, to detect that all workers compute the same batch.

    Args:
        on_ddp: Called with a `DistributedDataParallel` that calls the model.
    """

    def __init__(self, model: nn.Module, on_ddp: Callable[[DistributedDataParallel], None]) -> None:
        """Register a hook that records the model's first inputs, to detect equal batches on all workers."""
        self._inputs: list[int] = []
        self._handle = None
        self.on_ddp = on_ddp
        with contextlib.suppress(RuntimeError):  # TorchScript has no hooks
            self._handle = model.register_forward_pre_hook(Hook(self._record), with_kwargs=True)

    def _record(self, _: nn.Module, *inputs: Any) -> None:
        """Record a checksum of the model's inputs, and report a `DistributedDataParallel` that is calling the model."""
        if (wrapper := get_calling_ddp()) is not None:
            self.on_ddp(wrapper)
        tensors = [each for each in tree_leaves(inputs) if type(each) is Tensor]
        if tensors and torch.is_grad_enabled():
            with contextlib.suppress(RuntimeError):  # tensors without values, as in `torch.vmap`
                self._inputs.append(compute_checksum(tensors))

    def close(self) -> None:
        """Remove the forward hook from the model."""
        if self._handle is not None:
            self._handle.remove()

    def compute_checksum(self, parameters: Iterable[Tensor]) -> int:
        """Stop recording, and return a checksum of the first batch; 0 if nothing is known of it."""
        self.close()
        if self._inputs:
            return compute_checksum([torch.tensor(self._inputs, device="cpu")])
        gradients = [get_local(each.grad) for each in parameters if each.grad is not None]
        if not any(each.to_dense().any() for each in gradients):
            return 0
        return compute_checksum(gradients)

    def is_same_on_all(self, parameters: Iterable[Tensor], everyone: Any) -> bool:
        """Return whether all processes of some `Replicas` had one batch; all must call this after a `backward()`."""
        found = everyone.gather_numbers([self.compute_checksum(parameters)])
        return len(found) > 1 and found[0] != [0] and all(each == found[0] for each in found)
