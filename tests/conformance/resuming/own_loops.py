"""A script that saves and loads by itself, with PyTorch's functions or with Accelerate."""

from __future__ import annotations

import os
import warnings
from contextlib import nullcontext
from functools import cache
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from tests.conformance.resuming.cells import ONE_MACHINE, PLAIN_WAYS
from tests.loops.roles import is_computed
from tests.loops.transports import gather, on_slow_link

STEPS = 16  # of an epoch
TOTAL = 3 * STEPS
BATCH = 4
RATE = 0.002
FLATTENED = StateDictOptions(flatten_optimizer_state_dict=True)
PROGRAMS = {"auto": {}, "synchronous_sgd": {}, "diloco": {"period": 5, "codec": "int8"}}


def compute_rate(step):
    """Return the learning rate of an uninterrupted run on one machine."""
    return RATE * (1 - step / TOTAL)


def make_data():
    """Return the rows of a regression whose gradients are mostly noise, so that the clock skips steps."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(STEPS * BATCH, 64, generator=generator)
    return torch.cat([inputs, inputs[:, :1] + 2 * torch.randn(len(inputs), 1, generator=generator)], 1)


def make_model(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))


def compute_loss(model, rows):
    return (model(rows[:, :-1]) - rows[:, -1:]).square().mean()


def make_optimizer(name, parameters):
    """Return an optimizer and its scheduler."""
    if name == "AdamW8bit":
        import bitsandbytes

        optimizer = bitsandbytes.optim.AdamW8bit(parameters, RATE)
    elif name == "SGD":
        optimizer = torch.optim.SGD(parameters, RATE, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(parameters, RATE)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: compute_rate(step) / RATE)


class Container(torch.optim.Optimizer):
    """Steps and saves a list of optimizers, as torchtitan's container does."""

    def __init__(self, model, optimizer):
        super().__init__(model.parameters(), {})
        self.model = model
        self.optimizers = [optimizer]

    def step(self):
        self.optimizers[0].step()

    def state_dict(self):
        return get_optimizer_state_dict(self.model, self.optimizers[0], options=FLATTENED)

    def load_state_dict(self, state):
        set_optimizer_state_dict(self.model, self.optimizers[0], state, options=FLATTENED)


def sum_weights(model):
    return sum(getattr(each, "full_tensor", each.clone)().abs().sum().item() for each in model.state_dict().values())


def use_nodes(count):
    os.environ["GROUP_RANK"] = str(int(os.environ["RANK"]) * count // 4)


@cache
def make_mesh(device, nodes):
    shape = (nodes, dist.get_world_size() // nodes)
    return init_device_mesh(device, shape, mesh_dim_names=("nodes", "shard"))["shard"]


class Script:
    """One process's objects.

    Args:
        seed: That of its first weights, which a load must replace.
        mesh: The processes that shard the model.
    """

    def __init__(self, cell, folder, seed, device="cpu", mesh=None):
        self.cell = cell
        self.folder = folder
        self.device = device
        self.model = make_model(seed).to(device)
        data = make_data()
        self.loader = DataLoader(data, BATCH, shuffle=True)
        if mesh is not None:
            fully_shard(self.model, mesh=mesh)
            sampler = DistributedSampler(data, mesh.size(), mesh.get_local_rank())
            self.loader = DataLoader(data, BATCH // mesh.size(), sampler=sampler)
        self.optimizer, self.scheduler = make_optimizer(cell.optimizer, self.model.parameters())
        self.container = Container(self.model, self.optimizer) if cell.optimizer == "container" else None
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.accelerator = None
        self.steps_made = 0
        self.background = None

    def train(self, epoch):
        for index, rows in quorate.split_work(enumerate(self.loader)):
            assert self.optimizer.param_groups[0]["lr"] == pytest.approx(compute_rate(epoch * STEPS + index))
            self.optimizer.zero_grad()
            compute_loss(self.model, rows.to(self.device)).backward()
            (self.container or self.optimizer).step()
            self.scheduler.step()
            self.steps_made += is_computed()

    def save(self, loop):
        """Save, and return what `measure` must give after a load."""
        way = self.cell.way
        with loop.checkpoint() if loop is not None and way == "loop.checkpoint" else nullcontext():
            if self.accelerator is not None:
                self.accelerator.save_state(self.folder)
            elif way in PLAIN_WAYS:
                self._write({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()})
            elif way.startswith("full"):
                self._write(self._get_state(full_state_dict=True, cpu_offload=True))
            elif way == "async dcp":
                self.background = dcp.async_save(self._get_state(), checkpoint_id=self.folder / "shards")
                if loop is None:  # on one node, FSDP2 would share the default process group with that thread
                    self.background.result()
            else:
                dcp.save(self._get_state(), checkpoint_id=self.folder / "shards")
            if self.rank == 0:
                torch.save(self.scheduler.state_dict(), self.folder / "scheduler.pt")
            return self.measure(loop)

    def measure(self, loop):
        """Return the sums of the weights, and of DiLoCo's outer momentum."""
        sums = [sum_weights(self.model)]
        if self.cell.program == "diloco":
            tensors = loop.state_dict()["0"]["tensors"]
            sums += [each.abs().sum().item() for name, each in tensors.items() if name.startswith("shared.outer")]
            assert sums[1] > 0
        return sums

    def _find_file(self):
        return self.folder / f"state-{self.rank if self.cell.way == 'own files' else 0}.pt"

    def _write(self, state):
        if self.rank == 0 or self.cell.way == "own files":
            torch.save(state, self._find_file())

    def _get_state(self, **options):
        if self.container is not None:  # which loads itself
            return {"model": self.model, "optimizer": self.container}
        options = StateDictOptions(flatten_optimizer_state_dict=self.cell.way == "flattened dcp", **options)
        weights, moments = get_state_dict(self.model, self.optimizer, options=options)
        return {"model": weights, "optimizer": moments}

    def _set_state(self, state, **options):
        if self.container is not None:
            return
        options = StateDictOptions(flatten_optimizer_state_dict=self.cell.way == "flattened dcp", **options)
        set_model_state_dict(self.model, state["model"], options=options)
        set_optimizer_state_dict(self.model, self.optimizer, state["optimizer"], options=options)

    def load(self):
        way = self.cell.way
        if self.accelerator is not None:
            self.accelerator.load_state(self.folder)
        elif way in PLAIN_WAYS:
            state = torch.load(self._find_file())
            self.model.load_state_dict(state["model"])
            self.optimizer.load_state_dict(state["optimizer"])
        elif way == "full":
            self._set_state(torch.load(self._find_file()), full_state_dict=True)
        elif way == "full from rank 0":
            state = torch.load(self._find_file()) if self.rank == 0 else {"model": {}, "optimizer": {}}
            self._set_state(state, full_state_dict=True, broadcast_from_rank0=True)
        else:
            state = self._get_state()
            dcp.load(state, checkpoint_id=self.folder / "shards")
            self._set_state(state)
        self.scheduler.load_state_dict(torch.load(self.folder / "scheduler.pt"))

    def distribute(self, **settings):
        settings |= PROGRAMS[self.cell.program] | {"accelerator": self.accelerator, "timeout": 40}
        optimizer = self.container or self.optimizer
        return quorate.distributed(self.model, optimizer, self.cell.program, steps=TOTAL, **settings)

    def resume(self, saved_sums=None, **settings):
        """Load, and train the last epoch; return the final weights' sum."""
        if self.cell.moment == "before":
            self.load()
        with self.distribute(**settings) as loop:
            if self.cell.moment == "within":
                self.load()
            if saved_sums is not None:
                assert self.measure(loop) == pytest.approx(saved_sums, rel=1e-6)
                assert loop.steps == 2 * STEPS
            self.train(2)
            assert loop.steps == TOTAL
        assert self.scheduler.last_epoch == TOTAL
        return sum_weights(self.model)


def _accelerate(script):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    script.accelerator = Accelerator(cpu=script.device == "cpu")
    script.model, script.optimizer = script.accelerator.prepare(script.model, script.optimizer)


# Emulated GPUs are so slow that "auto" would measure them, and then hardly ever average or skip a step.
@mock.patch("quorate.programs.auto.find_gpu_rounds", mock.AsyncMock(return_value=None))
def run_in_group(cell, folder, device):
    def make_script(nodes, seed):
        use_nodes(nodes)
        script = Script(cell, folder, seed, device, make_mesh(device, nodes) if cell.is_sharded else None)
        if cell.framework == "Accelerate":
            _accelerate(script)
        return script

    if cell.program == "diloco":
        warnings.filterwarnings("ignore", "`quorate.split_work` shortens nothing")
    script = make_script(cell.saved_by, seed=0)
    is_plain = cell.saved_by == ONE_MACHINE
    with on_slow_link(), nullcontext() if is_plain else script.distribute() as loop:
        script.train(0)
        script.train(1)
        if not cell.saves_after:
            saved_sums = script.save(loop)
            script.train(2)
    if cell.saves_after:
        saved_sums = script.save(None)
    if script.background is not None:
        script.background.result()
    # Otherwise, the optimizer's own count would do as a clock.
    assert is_plain or cell.program == "diloco" or script.steps_made < script.scheduler.last_epoch
    dist.barrier()
    with on_slow_link():
        final_sum = make_script(cell.resumed_by, seed=1).resume(saved_sums)
    assert len(set(gather(final_sum))) == 1
