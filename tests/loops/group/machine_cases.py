"""Cases of `test_machines.py`: four processes on two or three nodes. Plain PyTorch in one process gives the results."""

from __future__ import annotations

import copy
import io
import os
from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

import quorate
from quorate.core.messages import Ragged
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.machine_node import MachineNode
from quorate.exchange.collectives.direct import direct
from quorate.exchange.collectives.halving_doubling import halving_doubling
from quorate.loops.group.joining import join_processes
from tests.gpu import plain
from tests.integrations.launch import run_cases
from tests.loops.roles import is_computed
from tests.loops.transports import gather, join, on_slow_link
from tests.loops.work import accumulating_scripts as accumulating
from tests.loops.work.division_cases import set_useless_link
from tests.loops.work.drawn_cases import set_link
from tests.programs.plain_streaming import train_plainly

LAYOUTS = ([[0, 1], [2, 3]], [[0, 2, 3], [1]], [[0], [1, 2], [3]])


def place_on(layout):
    """Give this process the variable by which torchrun tells its node; return its rank."""
    rank = join()
    os.environ["GROUP_RANK"] = str(next(number for number, ranks in enumerate(layout) if rank in ranks))
    return rank


def require_one_model(model):
    flats = gather(plain.flatten(model))
    assert all(torch.equal(each, flats[0]) for each in flats)


def stream_plainly(layout, steps):
    """Return the parameters of nodes whose processes each take a step of their own optimizer, and then their mean."""
    nodes = [plain.make_model() for _ in layout]
    copies = {rank: plain.make_model() for rank in range(4)}
    optimizers = {rank: plain.make_optimizer(each) for rank, each in copies.items()}

    def take_step(number, step):
        for rank in layout[number]:
            copies[rank].load_state_dict(nodes[number].state_dict())
            plain.train(copies[rank], optimizers[rank], [step], [rank])
        for name, parameter in nodes[number].named_parameters():
            parameter.data.copy_(torch.stack([copies[rank].state_dict()[name] for rank in layout[number]]).mean(0))

    return train_plainly(nodes, take_step, steps, fragments=2, overlap=1, weights=[len(each) / 4 for each in layout])


def case_a_node_streams_the_mean_of_its_processes_steps(folder):
    for layout, scatter in zip(LAYOUTS, (False, False, True), strict=True):
        rank = place_on(layout)
        model = plain.make_model()
        optimizer = plain.make_optimizer(model)
        settings = {"codec": "int4", "scatter": True} if scatter else {}
        with quorate.distributed(model, optimizer, "streaming_sgd", fragments=2, **settings):
            plain.train(model, optimizer, range(9), [rank])
        require_one_model(model)
        plain.assert_close(plain.flatten(model), stream_plainly(layout, 9), layout, 3e-3 if scatter else 1e-6)


def case_only_the_first_process_of_a_node_sends_the_model_to_other_nodes(folder):
    layout = LAYOUTS[0]
    rank = place_on(layout)
    model = nn.Linear(200, 500)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=1, codec="int4") as loop:
        links = loop._node.trace.links
        links.clear()
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(200) + rank).square().mean().backward()
            optimizer.step()
        with loop.averaged():
            pass
        others = layout[rank < 2]
        crossing = gather(sum(size for (_, peer), (size, _) in links.items() if peer in others))
    # Four messages of 4 bits for each of 100,000 weights, and one average of 32 bits.
    assert crossing[0] == crossing[2] == pytest.approx(4 * 50_000 + 400_000, rel=0.05)
    assert max(crossing[1], crossing[3]) < 5_000


class WithUnusedLayer(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
        self.of_rank_3 = nn.Linear(6, 1)
        self.unused = nn.Linear(1, 1)

    def compute_loss(self, step, rank):
        batch = plain.make_batch(step, [rank])
        loss = plain.compute_loss(self.layers, batch)
        return loss + plain.compute_loss(self.of_rank_3, batch) if rank == 3 else loss


def case_averaged_gradients_are_those_of_all_processes(folder):
    expected = WithUnusedLayer()
    optimizer = torch.optim.SGD(expected.parameters(), 0.1, weight_decay=0.1)
    for step in range(3):
        copies = [copy.deepcopy(expected) for _ in range(4)]
        for rank, each in enumerate(copies):
            each.zero_grad()
            each.compute_loss(step, rank).backward()
        for parameter, *own in zip(*(each.parameters() for each in (expected, *copies)), strict=True):
            gradients = [each.grad for each in own if each.grad is not None]
            parameter.grad = sum(gradients) / 4 if gradients else None
        for buffer, *own in zip(*(each.buffers() for each in (expected, *copies)), strict=True):
            buffer.copy_(sum(own) / 4)
        optimizer.step()
    for layout, codec in zip(LAYOUTS, (None, None, "int8"), strict=True):
        rank = place_on(layout)
        model = WithUnusedLayer()
        optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.1)
        with quorate.distributed(model, optimizer, "auto", codec=codec):  # whose first three steps are synchronous
            for step in range(3):
                optimizer.zero_grad()
                model.compute_loss(step, rank).backward()
                optimizer.step()
        torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=5e-3 if codec else 1e-6)


def case_all_processes_get_the_results_of_the_nodes_collectives(folder):
    layout = LAYOUTS[2]
    place_on(layout)
    with join_processes(torch.device("cpu"), "cpu", 60) as process:
        node = MachineNode(process, layout)
        ragged = node.all_gather(Ragged((torch.ones(node.rank, 2),))).wait()
        assert [each.shape for (each,) in ragged] == [(0, 2), (1, 2), (2, 2)]
        messages = [(torch.tensor([node.rank, each]),) for each in range(3)]
        received = node.all_to_all(messages, messages).wait()
        assert [each.tolist() for (each,) in received] == [[each, node.rank] for each in range(3)]
        assert node.sum_over_processes(torch.tensor([process.rank + 1.0])).wait() == 10
        assert len(set(gather(process.progress))) == 1
        for collective in (direct, halving_doubling):

            async def add_up(collective=collective):
                return await collective(node, torch.arange(5.0) * (1 + node.rank))

            assert drive(add_up()).tolist() == [0, 6, 12, 18, 24]


def case_steps_below_the_last_bit_of_bfloat16_add_up(folder):
    rank = place_on([[0, 1, 2], [3]])
    model = nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    optimizer = torch.optim.SGD([nn.init.ones_(model.weight)], 1.0)
    with quorate.distributed(model, optimizer, "streaming_sgd", fragments=1):
        for _ in range(32):
            model.weight.grad = torch.full_like(model.weight, -(2**-7) * (rank == 1))  # one bit, on one process
            optimizer.step()
    assert model.weight.item() == pytest.approx(1 + 32 / 4 * 2**-7, abs=2**-7)


def run_script(state=None, epochs=range(3), skips=False):
    """Train a regression by the clock; return the model, this process's samples, and a checkpoint of the end."""
    torch.manual_seed(0)
    inputs = torch.randn(320, 64)
    targets = inputs[:, :1] + 2 * torch.randn(320, 1)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    if state is not None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    loader = DataLoader(range(320), 4, shuffle=True)
    seen = []
    with on_slow_link() as output, quorate.distributed(model, optimizer, "auto") as loop:
        for _ in epochs:
            seen.append([])
            for rows in quorate.split_work(loader):
                seen[-1] += rows.tolist() * is_computed()
                if skips and len(seen[-1]) == 60 and is_computed():
                    continue
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs[rows]), targets[rows]).backward()
                optimizer.step()
        with loop.checkpoint():
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file := io.BytesIO())
        assert loop.steps == 80 * epochs.stop
    return model, seen, torch.load(io.BytesIO(file.getvalue())), output.getvalue()


def case_the_clock_counts_all_processes_and_resumes_on_other_nodes(folder):
    rank = place_on(LAYOUTS[0])
    model, seen, state, log = run_script()
    require_one_model(model)
    assert ("2 nodes of 2 processes" in log, "streaming_sgd" in log) == (rank == 0, rank == 0)
    for epoch in zip(*gather(seen), strict=True):
        assert len(Counter(row for own in epoch for row in own)) == 320
        assert len({tuple(own[-4:]) for own in epoch}) == 4
    assert len(seen[-1]) < 320 / 2  # which two processes could not reach
    place_on(LAYOUTS[1])
    resumed, *_ = run_script(state, range(3, 4), skips=rank == 0)
    require_one_model(resumed)
    assert not torch.equal(parameters_to_vector(resumed.parameters()), parameters_to_vector(model.parameters()))


def case_each_node_makes_one_machines_steps_if_the_link_gains_nothing(folder):
    for layout, loss in [(LAYOUTS[0], "mean"), (LAYOUTS[0], "tokens"), (LAYOUTS[1], "mean")]:
        rank = place_on(layout)
        habits = accumulating.Habits(loss=loss)
        with pytest.MonkeyPatch.context() as patch:
            set_useless_link(patch)
            run = accumulating.run_script(habits, partial(quorate.distributed, program="auto"))
        accumulating.require_one_machines_model(accumulating.run_script(habits), run)
        assert rank or 0.45 * 96 < len(run.batches) < 0.6 * 96


def case_nodes_on_a_fast_link_get_one_machines_model(folder):
    place_on(LAYOUTS[1])
    habits = accumulating.Habits(count=8, length=64, loss="tokens")
    with pytest.MonkeyPatch.context() as patch:
        set_link(patch, 1e6)
        run = accumulating.run_script(habits, partial(quorate.distributed, program="auto"))
    accumulating.require_one_machines_model(accumulating.run_script(habits), run)
    assert len(run.batches) < 3 * 64 / 3


if __name__ == "__main__":
    run_cases(globals())
