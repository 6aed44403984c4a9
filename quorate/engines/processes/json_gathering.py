"""JSON values of all ranks, gathered over the default process group."""

from __future__ import annotations

import json
from typing import Any

import torch
import torch.distributed as dist

from quorate.core.errors import RunError

_MAX_BYTES = 64 << 20  # of one rank's value


def gather_json(value: Any, what: str) -> list[Any]:
    """All-gather a JSON-serializable value, and return each rank's value, by rank; every rank calls this.

    Args:
        what: name of the value, for error messages.
    """
    mine = json.dumps(value).encode()
    lengths = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(dist.get_world_size())]
    dist.all_gather(lengths, torch.tensor([len(mine)], device="cpu"))
    longest = max(int(length) for length in lengths)
    if longest > _MAX_BYTES:
        raise RunError(f"{what} of a rank has {longest} bytes, over {_MAX_BYTES}")
    padded = torch.zeros(longest, dtype=torch.uint8, device="cpu")
    padded[: len(mine)] = torch.frombuffer(bytearray(mine), dtype=torch.uint8)
    gathered = [torch.zeros_like(padded) for _ in lengths]
    dist.all_gather(gathered, padded)
    return [json.loads(part[: int(length)].numpy().tobytes()) for part, length in zip(gathered, lengths, strict=True)]
