"""Run by four ranks for test_distributed.py: two sites, each of which shards the model over two processes by FSDP2.

The expected values come from two unsharded models that one process trains, with DiLoCo written out.
"""

import copy
import io
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from tests.loops.guest_program import OUTER
from tests.programs.plain_streaming import train_plainly

STEPS = 8


def create(mesh=None, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(6, 7), nn.Tanh(), nn.Linear(7, 1))  # uneven shards, and empty ones
    if mesh is not None:
        fully_shard(model[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def compute_loss(model, step, ranks):
    data = torch.cat([torch.randn(4, 7, generator=torch.Generator().manual_seed(10 * step + each)) for each in ranks])
    return (model(data[:, :6]) - data[:, 6:]).square().mean()


def train(model, optimizer, steps, ranks=None):
    for step in steps:
        optimizer.zero_grad()
        for half in range(2):
            (compute_loss(model, 2 * step + half, ranks or [dist.get_rank()]) / 2).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()


def train_unsharded(program, steps=STEPS):
    """Return the parameters of two workers with the samples of two processes each, averaged every 3 steps."""
    if program == "synchronous_sgd":
        model, optimizer = create()
        train(model, optimizer, range(steps), range(4))
        return list(model.parameters())
    sites = [create(), create()]
    pairs = list(zip(*(model.parameters() for model, _ in sites), strict=True))
    anchor = [first.detach().clone() for first, _ in pairs]
    outer = torch.optim.SGD(anchor, *((0.5, 0.8) if program == "diloco" else (1.0, 0.0)), nesterov=program == "diloco")
    for step in range(steps):
        for number, site in enumerate(sites):
            train(*site, [step], [2 * number, 2 * number + 1])
        if step % 3 == 2:
            for before, (first, second) in zip(anchor, pairs, strict=True):
                before.grad = before - (first + second).detach() / 2
            outer.step()
            for before, pair in zip(anchor, pairs, strict=True):
                for each in pair:
                    each.data.copy_(before)
    return [(first + second) / 2 for first, second in pairs]


def stream_unsharded():
    """Return the parameters (d,) of two such workers, with one fragment."""
    sites = [create(), create()]

    def take_step(site, step):
        train(*sites[site], [step], [2 * site, 2 * site + 1])

    return train_plainly([model for model, _ in sites], take_step, STEPS, fragments=1, overlap=1)


def assemble(model):
    model.reshard()
    return [each.full_tensor() for each in model.parameters()]


def main():
    torch.set_num_threads(1)
    warnings.simplefilter("error", QuorateWarning)
    dist.init_process_group("gloo")
    both = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "shard"))
    mesh, diloco = both["shard"], {"period": 3, "outer_optimizer": OUTER}
    for program, settings in (("synchronous_sgd", {}), ("local_sgd", {"period": 3}), ("diloco", diloco)):
        model, optimizer = create(mesh, seed=dist.get_rank() // 2)  # all start from the first site's model
        with quorate.distributed(model, optimizer, program, **settings) as loop:
            train(model, optimizer, range(4))
            with loop.averaged(), torch.no_grad():
                expected, _ = create()
                nn.utils.vector_to_parameters(
                    nn.utils.parameters_to_vector(train_with_grad(program)), expected.parameters()
                )
                torch.testing.assert_close(compute_loss(model, 99, [0]), compute_loss(expected, 99, [0]))
            train(model, optimizer, range(4, STEPS))
        torch.testing.assert_close(assemble(model), train_unsharded(program))

    model, optimizer = create(mesh)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=1):
        train(model, optimizer, range(STEPS))
    torch.testing.assert_close(nn.utils.parameters_to_vector(assemble(model)), stream_unsharded())

    for codec in ("int8", "power_sgd"):
        model, optimizer = create(mesh)
        with quorate.distributed(model, optimizer, "diloco", codec=codec, **diloco) as loop:
            train(model, optimizer, range(4))
            torch.save(loop.state_dict(), file := io.BytesIO())
            train(model, optimizer, range(4, STEPS))
        expected, (model, optimizer) = assemble(model), create(mesh, seed=7)
        torch.testing.assert_close(expected, train_unsharded("diloco"), atol=0.04 if codec != "int8" else 2e-3, rtol=0)
        with quorate.distributed(model, optimizer, "diloco", codec=codec, **diloco) as loop:
            loop.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
            train(model, optimizer, range(4, STEPS))
        torch.testing.assert_close(assemble(model), expected, atol=0, rtol=0)

    model, optimizer = create(mesh)
    refusal = pytest.raises(QuorateError, match="lacks the outer momentum")
    with refusal, quorate.distributed(model, optimizer, "diloco", period=3):
        copy.deepcopy(optimizer.state_dict())
        train(model, optimizer, range(1))
    model, optimizer = create(mesh)
    with quorate.distributed(model, optimizer, "local_sgd", period=3, codec="int8"):
        copy.deepcopy(optimizer.state_dict())
    with pytest.raises(QuorateError, match="can't train a sharded model"), quorate.distributed(*create(mesh), "gossip"):
        pass
    with pytest.raises(QuorateError, match="mesh has all 4 processes"), quorate.distributed(*create(both)):
        pass
    dist.destroy_process_group()
    print("passed", flush=True)


@torch.enable_grad()
def train_with_grad(program):
    return train_unsharded(program, 4)


if __name__ == "__main__":
    main()
