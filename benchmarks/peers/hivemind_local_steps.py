"""hivemind's local updates around an optimizer, on ranks of a process group, which only passes on an address.

Its averaged gradients would make a step only every few seconds, since each begins with a search for partners.
In version 1.1.12, the step after an average waits for it, in spite of `delay_state_averaging`. Long periods suit it.
"""

from __future__ import annotations

import os

import hivemind
import torch
import torch.distributed as dist
from hivemind.compression import Float16Compression, Uniform8BitQuantization


def make_optimizer(optimizer: torch.optim.Optimizer, period: int, bits: int) -> hivemind.Optimizer:
    """Return an optimizer that steps the given one, and averages the parameters.

    Args:
        period: The steps of each peer between two averages.
        bits: Those of a parameter in a message, 8 or 16.
    """
    settings = {"host_maddrs": [f"/ip4/{os.environ.get('NETLAB_ADDR', '127.0.0.1')}/tcp/0"], "start": True}
    address = [""]
    if dist.get_rank() == 0:
        dht = hivemind.DHT(**settings)
        address = [str(dht.get_visible_maddrs()[0])]
    dist.broadcast_object_list(address)
    for rank in range(1, dist.get_world_size()):  # some fail to connect if all join at once
        if dist.get_rank() == rank:
            dht = hivemind.DHT(initial_peers=address, **settings)
        dist.barrier()
    return hivemind.Optimizer(
        dht=dht,
        run_id="eight_machines",
        optimizer=optimizer,
        batch_size_per_step=1,
        target_batch_size=period * dist.get_world_size(),
        use_local_updates=True,
        delay_state_averaging=True,
        state_averaging_compression=Uniform8BitQuantization() if bits == 8 else Float16Compression(),
        matchmaking_time=1.5,
        averaging_timeout=20.0,
        next_chunk_timeout=10.0,
        averager_opts={"request_timeout": 1.0},
    )
