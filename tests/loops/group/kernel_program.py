"""Run by three ranks: `Overlap` gives the same bits whether kernels read the gradients in place, or PyTorch copies."""

import pytest
import torch
from torch import nn

from quorate import Overlap, group
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives.reduce_scatter import reduce_scatter
from tests.tiny import randn


def train(node, exchange):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(301, 303), nn.Linear(303, 305), nn.Linear(305, 307), nn.Linear(307, 3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    overlap = Overlap(model, node, exchange, weights=(0.2, 0.5, 0.3), bucket_bytes=(1 << 18, 1 << 20))
    for step in range(4):
        optimizer.zero_grad(set_to_none=step != 1)
        x = randn(4, 301, seed=3 * step + node.rank)
        if step == 2:
            with overlap.paused():
                model(-x).sum().backward()
        used = model[:2] if step == 3 else model
        used(x).square().mean().backward()
        optimizer.step()
    return model.state_dict(), overlap.state_dict()


if __name__ == "__main__":
    exchanges = [Exchange(build_candidate(name)) for name in ("int8", "int4", "int2", "sampled_k 0.02", "sampled_k")]
    exchanges.append(Exchange(build_candidate("int4"), sparse_collective=reduce_scatter))
    with group() as node:
        cpu_kernels.load()
        assert cpu_kernels.usable(torch.zeros(1))
        for exchange in exchanges:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(cpu_kernels, "_loops", None)
                expected = train(node, exchange)
            torch.testing.assert_close(train(node, exchange), expected, rtol=0, atol=0)
    print("passed")
