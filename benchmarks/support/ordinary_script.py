"""The training script of the ordinary workloads, on one machine, with Quorate, or with DDP."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from benchmarks.support.ordinary_workloads import Workload
from benchmarks.support.padding import pad_before_backward

PLAIN_WAYS = ("alone", "ddp", "node means")
"""The ways without Quorate."""


class Loss(nn.Module):
    """The forward pass of a workload, as a module."""

    def __init__(self, work: Workload) -> None:
        super().__init__()
        self.model = work.model
        self._loss = work.loss

    def forward(self, rows: Tensor) -> Tensor:
        return self._loss(rows)


def _shard(work: Workload, shards: str) -> tuple[Any, Any]:
    """Shard a workload's model, and return its forward pass and the mesh."""
    torch.distributed.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (torch.distributed.get_world_size() // 2, 2), mesh_dim_names=("nodes", "shard"))
    if shards != "hybrid":
        mesh = mesh["shard"]
    module = fully_shard(Loss(work), mesh=mesh)
    work.optimizer.param_groups[0]["params"] = list(module.parameters())
    return module, mesh


def _average_within_nodes(work: Workload) -> None:
    """Let the processes of each node average their parameters after each step, with one call."""
    torch.distributed.init_process_group("gloo")
    node, _ = torch.distributed.new_subgroups(int(os.environ["LOCAL_WORLD_SIZE"]))

    def average(*_: Any) -> None:
        flat = nn.utils.parameters_to_vector(work.model.parameters()).detach() / node.size()
        torch.distributed.all_reduce(flat, group=node)
        nn.utils.vector_to_parameters(flat, work.model.parameters())

    work.optimizer.register_step_post_hook(average)


def _distribute(work: Workload, way: str, steps: int) -> Any:
    if way in PLAIN_WAYS:
        return contextlib.nullcontext()
    settings = {"program": "auto", **json.loads(os.environ["SETTINGS"])}
    if way == "federation":
        settings |= {"federation": os.environ["INVITATION"], "workers": int(os.environ["WORKERS"]), "steps": steps}
    return quorate.distributed(work.model, work.optimizer, **settings)


def train(
    kind: type[Workload],
    way: str,
    share: float,
    rate: float,
    batch: int,
    step: float,
    seed: int,
    split: bool,
    shards: str = "",
) -> None:
    """Train a workload; the first machine then computes its metric.

    Args:
        way: "auto", "federation" or one of `PLAIN_WAYS`. The variable SETTINGS has arguments of `quorate.distributed`.
        share: The part of each epoch that is run.
        rate: The factor of the learning rate.
        batch: The factor of the batch size; the number of steps stays.
        step: The seconds to which a step is padded by sleeping, as if a GPU computed it.
        shards: "within nodes" for FSDP2 over the two processes of each node, which divide its batch; "hybrid" for
            PyTorch's HSDP, which also averages the nodes' gradients.
    """
    torch.manual_seed(seed)
    work = kind()
    rows = list(range(work.rows)) * batch
    if way != "alone":
        rows = rows[: math.ceil(share * len(rows))]
        share = 1.0
    compute_loss = work.loss
    sampler = None
    size = work.batch * batch
    if shards:
        compute_loss, mesh = _shard(work, shards)
        sampler = DistributedSampler(rows, seed=seed)
        if shards != "hybrid":
            sampler = DistributedSampler(rows, mesh.size(), mesh.get_local_rank(), seed=seed)
        size //= 2
        torch.manual_seed(seed + torch.distributed.get_rank())
    elif way == "node means":
        _average_within_nodes(work)
    elif way == "ddp":
        torch.distributed.init_process_group("gloo")
        compute_loss = nn.parallel.DistributedDataParallel(Loss(work))
        sampler = DistributedSampler(rows, seed=seed)
        rate *= sampler.num_replicas ** (1 if isinstance(work.optimizer, torch.optim.SGD) else 0.5)
        torch.manual_seed(seed + sampler.rank)
    work.optimizer.param_groups[0]["lr"] *= rate
    loader = DataLoader(rows, size, shuffle=sampler is None, sampler=sampler, drop_last=sampler is None)
    per_epoch = math.ceil(len(loader) * share)
    schedule = work.make_schedule(work.optimizer, work.epochs * per_epoch)
    compute_padded_loss = pad_before_backward(work.model, compute_loss, step)
    with _distribute(work, way, work.epochs * per_epoch):
        for epoch in range(work.epochs):
            if sampler is not None:
                sampler.set_epoch(epoch)
            for indices in quorate.split_work(loader) if split else itertools.islice(loader, per_epoch):
                work.optimizer.zero_grad()
                compute_padded_loss(indices).backward()
                if work.clip:
                    nn.utils.clip_grad_norm_(work.model.parameters(), work.clip)
                work.optimizer.step()
                schedule.step()
    if shards:
        compute_loss.unshard()
    if os.environ.get("WORKER", "0") == os.environ.get("RANK", "0") == "0":
        work.model.eval()
        with torch.no_grad():
            work.metric()
