"""Checks that values are the same on all workers, before the lengths of their messages depend on them.

A collective on tensors of different lengths makes gloo abort the process, without a Python exception.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.engines.processes.gpu_setup import has_cpu_backend
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.small_gather import SmallGather, is_small


def require_same_model(model: nn.Module, node: ProcessNode | None = None) -> None:
    """Raise unless the model's tensor names, shapes and dtypes equal rank 0's; all workers must call this.

    Raises:
        QuorateError: on all workers.
    """
    tensors = [*model.named_parameters(), *model.named_buffers()]
    text = " ".join(f"{name}:{tuple(each.shape)}:{each.dtype}" for name, each in tensors)
    device = next((each.device for _, each in tensors), torch.device("cpu"))
    hint = "build the same model on all workers, with parameters of equal dtypes"
    require_same({"the model": text}, hint, device, node=node)


def require_same(
    facts: Mapping[str, str], hint: str, device: torch.device | str = "cpu", *, node: ProcessNode | None = None
) -> None:
    """Raise unless each text in `facts` equals rank 0's; all workers must call this with the same keys.

    Args:
        facts: the texts to compare, keyed by a description for the error message.
        device: this process's GPU, which is used if the process group takes no CPU tensors.
        node: the node that communicates; None for the default process group.

    Raises:
        QuorateError: on all workers; it says what differs on which ranks.
    """
    digests = [int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big") for text in facts.values()]
    own = torch.tensor(digests, device="cpu")
    found = (_gather(own, device) if node is None else node._gather_numbers(own)).tolist()
    for place, what in enumerate(facts):
        others = [rank for rank, each in enumerate(found) if each[place] != found[0][place]]
        if others:
            ranks = ", ".join(map(str, others[:8]))
            raise QuorateError(f"{what} of rank{'s' * (len(others) > 1)} {ranks} is not that of rank 0", hint)


def _gather(own: Tensor, gpu: torch.device | str) -> Tensor:
    """Return the tensors (n, k) of all ranks, over the default process group."""
    if not has_cpu_backend():
        own = own.to("cuda" if torch.device(gpu).type == "cpu" else gpu)
    if own.is_cpu and is_small(own, dist.get_world_size()):
        call = SmallGather(own, dist.group.WORLD)
        call.wait()
        return call.result()
    gathered = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, own)
    return torch.stack(gathered)
