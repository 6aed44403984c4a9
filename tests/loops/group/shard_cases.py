"""Cases of `test_machines.py`: two nodes, each of which shards the model over two processes by FSDP2."""

from __future__ import annotations

import copy
import io
from collections import Counter
from contextlib import nullcontext, redirect_stderr
from datetime import timedelta
from functools import cache

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
    set_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.group.machine_mesh import make_machine_mesh
from tests.integrations.launch import run_cases
from tests.loops.group.machine_cases import place_on
from tests.loops.roles import is_computed
from tests.loops.transports import gather, on_slow_link
from tests.loops.work.division_cases import set_useless_link
from tests.loops.work.drawn_cases import set_link
from tests.loops.work.scripts import STREAM

ROWS = 320
STEPS = ROWS // 8  # of an epoch on one node, whose batch has 8 rows


@cache
def make_mesh(nodes):
    return init_device_mesh("cpu", (nodes, 4 // nodes), mesh_dim_names=("nodes", "shard"))["shard"]


class Script:
    """A regression whose gradients are mostly noise, for one node."""

    def __init__(self, nodes=2):
        place_on(torch.arange(4).view(nodes, -1).tolist())
        self.mesh = make_mesh(nodes)
        torch.manual_seed(0)
        self.inputs = torch.randn(ROWS, 64)
        self.targets = self.inputs[:, :1] + 2 * torch.randn(ROWS, 1)
        self.model = fully_shard(nn.Sequential(nn.Linear(64, 63), nn.Tanh(), nn.Linear(63, 1)), mesh=self.mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-3)
        sampler = DistributedSampler(range(ROWS), self.mesh.size(), self.mesh.get_local_rank())
        self.loader = DataLoader(range(ROWS), 8 // self.mesh.size(), sampler=sampler)

    def compute_loss(self, rows):
        return nn.functional.mse_loss(self.model(self.inputs[rows]), self.targets[rows])

    def train_epoch(self):
        seen = []
        for rows in quorate.split_work(self.loader):
            if is_computed():
                seen += rows.tolist()
            self.optimizer.zero_grad()
            self.compute_loss(rows).backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
        return seen

    @torch.no_grad()
    def validate(self):
        return self.compute_loss(slice(None)).item()

    def get_state(self):
        return dict(zip(("model", "optimizer"), get_state_dict(self.model, self.optimizer), strict=True))

    def load(self, folder):
        state = self.get_state()
        dcp.load(state, checkpoint_id=folder)
        set_state_dict(self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])

    def read_moments(self):
        return [each["exp_avg_sq"].full_tensor() for each in self.optimizer.state.values()]


def case_nodes_divide_the_work_of_one_and_resume_on_more_nodes(folder):
    script = Script()
    with on_slow_link() as output, quorate.distributed(script.model, script.optimizer, "auto") as loop:
        for _ in range(3):
            seen = gather(script.train_epoch())
            assert len(Counter(row for own in seen for row in own)) == ROWS
            assert len(set(gather(script.validate()))) == 1
        assert len(seen[0]) < ROWS / 2 / 1.4
        assert loop.steps == loop.state_dict()["quorate_clock"]["time"] == 3 * STEPS
        with loop.checkpoint():
            dcp.save(script.get_state(), checkpoint_id=folder)
            loss = script.validate()
    assert output.getvalue().count("streaming_sgd") == (dist.get_rank() == 0)
    assert "collective call" not in output.getvalue()  # those of FSDP2 stay within a node
    assert len(set(gather(script.validate()))) == 1
    # The first node has written all of it, so nodes need no common file system.
    assert {each.name for each in folder.glob("*.distcp") if each.stat().st_size} == {"__0_0.distcp", "__1_0.distcp"}
    of_first_node = gather(script.read_moments())[0]

    resumed = Script(nodes=4)
    with on_slow_link(), quorate.distributed(resumed.model, resumed.optimizer, "auto") as loop:
        resumed.load(folder)
        assert loop.steps == 3 * STEPS
        assert resumed.validate() == pytest.approx(loss)
        torch.testing.assert_close(resumed.read_moments(), of_first_node)
        resumed.train_epoch()
        assert loop.steps == 4 * STEPS
    assert resumed.validate() < loss


def case_a_full_state_dict_of_rank_0_gives_all_ranks_its_clock(folder):
    script = Script()
    with quorate.distributed(script.model, script.optimizer, **STREAM):
        script.train_epoch()
        options = StateDictOptions(full_state_dict=True, cpu_offload=True)
        weights, moments = get_state_dict(script.model, script.optimizer, options=options)
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)

    def load(resumed):
        set_model_state_dict(resumed.model, dict(weights), options=options)
        set_optimizer_state_dict(resumed.model, resumed.optimizer, copy.deepcopy(moments), options=options)

    for is_within in (False, True):
        resumed = Script()
        if not is_within:
            load(resumed)
        with quorate.distributed(resumed.model, resumed.optimizer, **STREAM, steps=2 * STEPS, timeout=20) as loop:
            if is_within:
                load(resumed)
            resumed.train_epoch()
            assert gather(loop.steps) == [2 * STEPS] * 4
        assert len(set(gather(resumed.validate()))) == 1


def case_a_loop_makes_no_call_in_the_default_group(folder):
    script = Script()
    total = torch.ones(1)
    # As with a background save, one rank begins a collective earlier than the others.
    early = dist.all_reduce(total, async_op=True) if dist.get_rank() == 0 else None
    with redirect_stderr(io.StringIO()), quorate.distributed(script.model, script.optimizer, "auto", timeout=20):
        script.train_epoch()
    (early or dist.all_reduce(total, async_op=True)).wait()
    assert total.item() == 4


def case_the_mesh_of_a_node_has_the_timeout_of_the_default_group(folder):
    place_on([[0, 1], [2, 3]])
    cpu = torch.device("cpu")
    dist.group.WORLD._get_backend(cpu)._set_default_timeout(timedelta(hours=2))
    mesh = make_machine_mesh(cpu, [[0, 1], [2, 3]], ("data", "tensor"))
    assert mesh.get_group("data")._get_backend(cpu).options._timeout == timedelta(hours=2)


def accumulate(script, split, is_inner):
    """Return the loss after two epochs whose steps have four micro-batches, and the number of backward passes."""
    passes = []

    def backward(rows, is_last):
        script.model.set_requires_gradient_sync(is_last)
        (script.compute_loss(rows) / 4).backward()
        passes.extend([rows] * is_computed())

    for _ in range(2):
        for index, rows in split(enumerate(script.loader)):
            if is_inner:
                for row in quorate.split_step(range(4)):
                    backward(rows[row : row + 1], row == 3)
            else:
                backward(rows, index % 4 == 3)
            if is_inner or index % 4 == 3:
                script.optimizer.step()
                script.optimizer.zero_grad()
    return script.validate(), len(passes)


def case_sharded_nodes_divide_the_steps_of_one_node(folder):
    for is_inner in (False, True):
        expected, passes = accumulate(Script(), iter, is_inner)
        script = Script()
        with pytest.MonkeyPatch.context() as patch:
            set_link(patch, 1e6)
            with quorate.distributed(script.model, script.optimizer, "auto"):
                _, own = accumulate(script, quorate.split_work, is_inner)
        assert own < 0.8 * passes
        assert script.validate() == pytest.approx(expected, rel=1e-5)


def case_each_sharded_node_makes_all_steps_if_the_link_gains_nothing(folder):
    expected, passes = accumulate(Script(), iter, is_inner=False)
    script = Script()
    with pytest.MonkeyPatch.context() as patch:
        set_useless_link(patch)
        with quorate.distributed(script.model, script.optimizer, "auto"):
            _, own = accumulate(script, quorate.split_work, is_inner=False)
    assert own == passes
    assert script.validate() == pytest.approx(expected, rel=1e-5)


def case_averaged_gradients_of_shards_have_one_clock(folder):
    script = Script()
    with redirect_stderr(io.StringIO()), quorate.distributed(script.model, script.optimizer) as loop:
        counts = gather(len(script.train_epoch()))
    assert len(set(counts)) == 1
    assert counts[0] < ROWS / 2
    assert loop.steps == STEPS


def case_a_sampler_over_all_nodes_keeps_its_passes_and_is_told_why(folder):
    script = Script()
    script.loader = DataLoader(range(32), 4, sampler=DistributedSampler(range(32)))
    with redirect_stderr(io.StringIO()) as output, quorate.distributed(script.model, script.optimizer, "auto"):
        assert len(script.train_epoch()) == 8
    assert ("num_replicas=mesh.size()" in output.getvalue()) == (dist.get_rank() == 0)


def case_one_node_runs_as_it_is_but_a_mesh_over_two_is_refused(folder):
    for layout, outcome in (
        ([range(4)], nullcontext()),
        ([[0, 1], [2, 3]], pytest.raises(QuorateError, match="all 4")),
    ):
        script = Script(nodes=1)
        place_on(layout)
        with outcome, quorate.distributed(script.model, script.optimizer, "auto") as loop:
            assert loop is None


if __name__ == "__main__":
    run_cases(globals())
