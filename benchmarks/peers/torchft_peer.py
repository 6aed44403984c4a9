"""torchft's streaming DiLoCo around a loop, on ranks with torchrun's environment. Rank 0 runs the lighthouse.

Its quantised all-reduce needs GPUs, so fragments travel as float32.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

_TIMEOUT = timedelta(seconds=120)


@contextmanager
def stream_diloco(
    fragments: Sequence[nn.Module],
    optimizer: torch.optim.Optimizer,
    every: int,
    delay: int,
    momentum: float,
    outer_rate: float | None = None,
) -> Iterator[None]:
    """Train the enclosed loop by streaming DiLoCo; the workers' models are not averaged at the end.

    Args:
        every: Steps between two fragments.
        delay: Steps until a fragment is applied, fewer than `every`.
        momentum: That of the outer Nesterov optimizer; 0 for none.
        outer_rate: The outer learning rate; by default 0.7 with momentum, and 1 without.
    """
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    port = int(os.environ["MASTER_PORT"]) + 1
    lighthouse = None
    if rank == 0:
        lighthouse = LighthouseServer(bind=f"{os.environ['MASTER_ADDR']}:{port}", min_replicas=size)
    store = dist.TCPStore(os.environ.get("NETLAB_ADDR", "localhost"), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=_TIMEOUT),
        load_state_dict=optimizer.load_state_dict,
        state_dict=optimizer.state_dict,
        min_replica_size=size,
        use_async_quorum=False,
        init_sync=False,  # the workers begin with equal models
        timeout=_TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port}",
        replica_id=str(rank),
    )
    settings = {"lr": outer_rate or (0.7 if momentum else 1.0), "momentum": momentum, "nesterov": momentum > 0}
    outer = [torch.optim.SGD(each.parameters(), **settings) for each in fragments]
    with DiLoCo(
        manager,
        list(fragments),
        optimizer,
        outer,
        sync_every=every * len(fragments),
        pin_memory=False,
        use_bucketization=True,
        fragment_sync_delay=delay,
        fragment_update_alpha=0.5,
    ):
        yield
    manager.shutdown(wait=False)
    del lighthouse
