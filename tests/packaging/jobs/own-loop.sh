# Four processes train as a single one does on all their samples: as replicas, and as two sites that use FSDP2.
cat > train.py <<'END'
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import quorate
from quorate.training.optimizers.muon import Muon

DATA = torch.randn(4, 4, 2, 1024, generator=torch.Generator().manual_seed(0))  # (steps, ranks, samples, features)
os.environ["QUORATE_SHARED_MEMORY"] = "0"  # as between machines, where buckets are sent during the backward pass


def create(mesh=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1024, 1024), nn.Tanh(), nn.Linear(1024, 512))
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def train(model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()


def compare(rank, expected):
    dist.init_process_group("gloo", init_method=Path("store").resolve().as_uri(), rank=rank, world_size=4)
    sites = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "shard"))
    for mesh in (None, sites["shard"]):
        for program, settings in (("synchronous_sgd", {}), ("local_sgd", {"period": 1})):
            model, optimizer = create(mesh)
            with quorate.distributed(model, optimizer, program, **settings) as loop:
                train(model, optimizer, DATA[:, rank])
                with loop.averaged(), torch.no_grad():
                    torch.testing.assert_close(model(DATA), expected)
    dist.barrier()


def main(rank):
    alone, optimizer = create()
    train(alone, optimizer, DATA)
    compare(rank, alone(DATA).detach())


Muon(create()[0].named_parameters()).step()  # torch 2.8 has no Muon of its own
torch.multiprocessing.start_processes(main, nprocs=4, start_method="fork")
END
python train.py
