"""Lightning's check whether rank 0 has received SIGTERM, without waiting for the network.

Lightning waits for a broadcast before each batch. On a busy, distant link that takes a round trip behind the fragments
in transit, and makes the workers of a local program wait for each other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.utilities.exceptions import SIGTERMException

from quorate.integrations.lightning_internals import replace_sigterm_check

_MOST_PENDING = 16  # broadcasts


@contextmanager
def overlap_sigterm_checks(trainer: Trainer) -> Iterator[None]:
    """Start the same broadcasts, since Lightning's signal handler answers one, but read each when it has arrived."""
    pending: deque[tuple[Any, torch.Tensor]] = deque()

    def read_flag() -> bool:
        work, flag = pending.popleft()
        with suppress(RuntimeError):  # the program reports a lost peer
            work.wait()
        return bool(flag.item())

    def check() -> None:
        flag = torch.tensor([int(trainer.received_sigterm)], device=trainer.strategy.root_device)
        pending.append((dist.broadcast(flag, src=0, async_op=True), flag))
        while pending and (pending[0][0].is_completed() or len(pending) > _MOST_PENDING):
            if read_flag():
                raise SIGTERMException

    with replace_sigterm_check(trainer, check):
        yield
    while pending:
        read_flag()
