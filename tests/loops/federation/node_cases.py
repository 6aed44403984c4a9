"""Workers that are nodes of several processes, with whole or sharded models; real processes over gRPC."""

from __future__ import annotations

import os
import re
from functools import partial
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import quorate
from quorate.programs.scaling import constants
from tests.commands import until
from tests.integrations.launch import run_cases
from tests.loops.federation import scripts
from tests.loops.federation.machines import Federation, compute_loss, find_port, make_batch, require_same, take_step
from tests.loops.roles import is_computed
from tests.loops.work import accumulating_scripts as accumulating

ROWS = 240


def start_node(net, function, number, size, **settings):
    """Start the processes of one worker, which have a process group of their own."""
    port = find_port()

    def run(number, rank, **settings):
        dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=size)
        return function(number, rank, size, **settings)

    return [net.join(run, number, rank=rank, **settings) for rank in range(size)]


def assemble(model):
    return {name: getattr(each, "full_tensor", each.clone)() for name, each in model.state_dict().items()}


def case_nodes_with_different_shards_train_the_model_of_unsharded_workers(folder):
    def train(number, rank, size, **settings):
        model, _ = scripts.create_plain()
        fully_shard(model)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.3)
        own = {"fragments": 3, "overlap": 2, "lookahead": 0.7, "codec": "identity", "steps": 13, "workers": 2}
        with quorate.distributed(model, optimizer, "streaming_sgd", **own, **settings) as loop:
            assert loop.is_sharded
            for step in range(13):
                take_step(model, optimizer, make_batch(number, step)[rank::size])
                if step == 6:  # which changes nothing
                    with loop.common(), torch.no_grad():
                        compute_loss(model, make_batch(9, 9))
        return assemble(model)

    with Federation(folder) as net:
        states = [each.result() for each in [*start_node(net, train, 0, 2), *start_node(net, train, 1, 4)]]
    require_same(states)
    expected = scripts.train_by_hand(2, 13, period=1, fragments=3, overlap=2, first=1, stretch=1.2)
    torch.testing.assert_close(scripts.flatten(states[0]), expected, rtol=0, atol=1e-10)


def split_work(number, rank, size, epochs=3, is_sharded=False, dies_at=None, **settings):
    """Train a regression whose gradients are mostly noise; return the model, and this process's rows of each epoch."""
    torch.manual_seed(0)
    inputs = torch.randn(ROWS, 64)
    targets = inputs[:, :1] + 2 * torch.randn(ROWS, 1)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))
    loader = DataLoader(range(ROWS), 6, shuffle=True)
    if is_sharded:
        model[0].bias.requires_grad_(False)
        fully_shard(model)
        loader = DataLoader(range(ROWS), 6 // size, sampler=DistributedSampler(range(ROWS)))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    own = {"fragments": 2, "overlap": 1, "adaptive_rate": True, "workers": 2, "steps": epochs * len(loader)}
    seen = []
    with quorate.distributed(model, optimizer, "streaming_sgd", **own, **settings) as loop:
        for _ in range(epochs):
            seen.append([])
            for rows in quorate.split_work(loader):
                if is_computed():
                    seen[-1] += rows.tolist()
                if dies_at is not None and loop.steps >= dies_at:
                    os._exit(1)
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs[rows]), targets[rows]).backward()
                optimizer.step()
    return assemble(model), seen


def accumulate(number, rank, size, **settings):
    """Return what a script with eight micro-batches in a step has done, and the gradient of each step."""
    habits = accumulating.Habits(loss="tokens", count=8, length=96, optimizer="AdamW")
    run = accumulating.Run(habits.optimizer)
    gradients = []
    run.optimizer.register_step_post_hook(lambda *_: gradients.append(str(run.model.bias.grad)))
    distribute = partial(quorate.distributed, program="auto", workers=2, steps=36, **settings)
    return vars(accumulating.run_text(habits.write(), distribute, run)), gradients


def case_the_processes_of_a_node_divide_a_step_and_average_their_gradients(folder):
    with Federation(folder) as net:
        processes = [*start_node(net, accumulate, 0, 2), *start_node(net, accumulate, 1, 2)]
        runs, gradients = zip(*(each.result() for each in processes), strict=True)
    assert gradients[0] == gradients[1]
    assert gradients[2] == gradients[3]
    assert gradients[0][:4] == gradients[2][:4]  # later, the server may find that steps as short as these gain nothing
    assert runs[0]["batches"][-1] != runs[1]["batches"][-1]
    for run in runs:
        assert run["weights"] == runs[0]["weights"]
        assert len(run["batches"]) <= 8 + 4 * 35


def case_the_clock_counts_the_processes_of_unequal_nodes(folder):
    # Without the rule's margin, so short a run shows a gain above 2.
    with patch.object(constants, "FITTED", constants.Constants(caution=1)), Federation(folder) as net:
        processes = [*start_node(net, split_work, 0, 3), *start_node(net, split_work, 1, 1)]
        states, seen = zip(*(each.result() for each in processes), strict=True)
    require_same(states)
    assert len({row for own in seen for row in own[0]}) > 0.9 * ROWS  # the small node may not finish its half
    assert len({tuple(own[1][:6]) for own in seen}) == 4
    assert len(seen[0][-1]) < ROWS / 2  # which two workers of one process could not reach


def case_a_sharded_node_is_replaced_by_a_larger_one(folder):
    with Federation(folder) as net:
        settings = {"epochs": 1, "is_sharded": True}
        lost = [each for number in range(2) for each in start_node(net, split_work, number, 2, dies_at=20, **settings)]
        until(lambda: all(each.has_ended for each in lost), 60)
        replacement = start_node(net, split_work, 1, 3, **settings)
        states, seen = zip(*(each.result() for each in replacement), strict=True)
    assert int(re.search(r"step (\d+): `w1` has the run's model", replacement[0].log)[1]) > 10
    require_same(states)
    (first,), (second,), _ = seen
    assert not set(first[:2]) & set(second[:2])
    assert len(first) < 2 * 30  # of the 40 steps, 20 were done


if __name__ == "__main__":
    run_cases(globals())
