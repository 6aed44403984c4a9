"""A CUDA graph replays kernels, but no Python hooks, so the workers would never exchange anything."""

from __future__ import annotations

import torch

from quorate.core.errors import QuorateError


def refuse_capture(device: torch.device) -> None:
    """Raise a `QuorateError` if a CUDA graph is capturing the optimizer's step that is about to run."""
    if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
        raise QuorateError(
            "a CUDA graph captures `optimizer.step()`, so its replays would train each worker alone",
            'call `optimizer.step()` outside `torch.cuda.graph`, or use `torch.compile(mode="reduce-overhead")`',
        )
