"""A user's training loop for Quorate 0.8 on two nodes, each of which shards the model by FSDP2. Rank 0 prints states.

python shard_loop.py save      trains from the start, and writes `loops/shards/` by `torch.distributed.checkpoint`
python shard_loop.py resume    continues from there
"""

import json
import sys
import warnings

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import quorate
from quorate.core.errors import QuorateWarning

STREAM = {"program": "streaming_sgd", "fragments": 2, "lookahead": 1, "adaptive_rate": True, "codec": "int4"}
FOLDER = "loops/shards"
NODES = 2
WIDTH = 24
BATCH = 4  # of a node
SAVED_EPOCHS = 2
EPOCHS = 4

torch.set_num_threads(1)
dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (NODES, dist.get_world_size() // NODES), mesh_dim_names=("nodes", "shard"))["shard"]
torch.manual_seed(0)
inputs = torch.randn(160, WIDTH)
targets = inputs @ torch.linspace(-0.5, 0.5, WIDTH) + torch.randn(160)
rows = TensorDataset(inputs, targets)
loader = DataLoader(rows, BATCH // mesh.size(), sampler=DistributedSampler(rows, mesh.size(), mesh.get_local_rank()))
model = fully_shard(nn.Sequential(nn.Linear(WIDTH, 4, bias=False), nn.Linear(4, 2, bias=False)), mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))


def compute_loss(x, y):
    return (model(x).sum(1) - y).square().mean()


def train(epochs):
    for _ in range(epochs):
        for x, y in quorate.split_work(loader):
            optimizer.zero_grad()
            compute_loss(x, y).backward()
            optimizer.step()
            scheduler.step()


def get_state():
    model_state, optimizer_state = get_state_dict(model, optimizer)
    return {"model": model_state, "optimizer": optimizer_state, "scheduler": scheduler.state_dict()}


@torch.no_grad()
def describe(loop):
    loss = compute_loss(inputs, targets).item()
    model.reshard()
    states = [optimizer.state[each] for each in model.parameters()]
    return {
        "clock": loop.steps,
        "scheduled": scheduler.last_epoch,
        "updates": int(states[0]["step"]),
        "loss": loss,
        "weights": torch.cat([each.full_tensor().flatten() for each in model.parameters()]).tolist(),
        "squares": torch.cat([each["exp_avg_sq"].full_tensor().flatten() for each in states]).tolist(),
    }


with (
    warnings.catch_warnings(record=True, action="always") as caught,
    quorate.distributed(model, optimizer, **STREAM) as loop,
):
    if sys.argv[1] == "save":
        train(SAVED_EPOCHS)
        dcp.save(get_state(), checkpoint_id=FOLDER)
    else:
        state = get_state()
        dcp.load(state, checkpoint_id=FOLDER)
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        scheduler.load_state_dict(state["scheduler"])
    first = describe(loop)
    train(EPOCHS - SAVED_EPOCHS)
messages = [str(each.message) for each in caught if issubclass(each.category, QuorateWarning)]
result = {"first": first, "last": describe(loop), "warnings": messages}
if dist.get_rank() == 0:
    print("result:", json.dumps(result))
dist.destroy_process_group()
