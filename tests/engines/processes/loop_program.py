"""Run by two ranks for test_training_loop.py: ordinary loops of their own do what they do with DDP."""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import redirect_stderr

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from quorate.core.errors import QuorateError
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.loops.ddp.overlap import Overlap
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.node.replicas import Replicas
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.engines.processes.overlap_program import data

STEPS = 6


class Net(nn.Module):
    """Has running statistics, a layer that is frozen at first, and a constant buffer."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.norm, self.last = nn.Linear(20, 8), nn.BatchNorm1d(8), nn.Linear(8, 4)
        self.register_buffer("scale", torch.tensor(0.1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(torch.relu(self.norm(self.first(x * self.scale))))


def loss(called: nn.Module, rank: int, step: int) -> torch.Tensor:
    x, y = data(rank, step)
    return nn.functional.cross_entropy(called(x), y)


def clipping(called: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    for step in range(STEPS):
        optimizer.zero_grad()
        loss(called, rank, step).backward()
        nn.utils.clip_grad_norm_(called.parameters(), 0.05)
        optimizer.step()


def accumulating(called: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=False)
        for part in range(2):
            (loss(called, rank, 2 * step + part) / 2).backward()
        optimizer.step()


def closures(called: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    for step in range(STEPS):

        def closure(step: int = step) -> torch.Tensor:
            optimizer.zero_grad()
            value = loss(called, rank, step)
            value.backward()
            return value

        assert float(optimizer.step(closure)) > 0


def scaled(called: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for step in range(STEPS):
        optimizer.zero_grad()
        overflows = (rank, step) == (1, 2)
        scaler.scale(loss(called, rank, step) * (float("inf") if overflows else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 2.0


def unfreezing(called: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    model = called.module if isinstance(called, nn.parallel.DistributedDataParallel) else called
    for step in range(STEPS):
        for parameter in model.first.parameters():
            parameter.requires_grad = step >= 3
        optimizer.zero_grad()
        loss(called, rank, step).backward()
        optimizer.step()


LOOPS = (clipping, accumulating, closures, scaled, unfreezing)


def end(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def by_ddp(loop: Callable[..., None], rank: int) -> dict[str, torch.Tensor]:
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    # Without a search for unused parameters, DDP exchanges nothing of a layer that was frozen when it was made.
    loop(nn.parallel.DistributedDataParallel(model, find_unused_parameters=loop is unfreezing), optimizer, rank)
    return end(model)


def like_ddp(node: ProcessNode) -> None:
    for loop in LOOPS:
        model, expected = Net(), by_ddp(loop, node.rank)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        with DistributedLoop(model, optimizer, synchronous_sgd, node) as driven:
            loop(model, optimizer, node.rank)
        assert driven.steps == STEPS
        found = end(model)
        for name, tensor in expected.items():
            if "running" not in name:  # DDP keeps those of rank 0
                exact = loop is not accumulating  # DDP averages after every `backward()`, which rounds otherwise
                assert torch.equal(found[name], tensor) or not exact, f"{loop.__name__}: {name}"
                torch.testing.assert_close(found[name], tensor)
            elif tensor.is_floating_point():
                assert torch.equal(found[name], node.all_reduce(found[name] / 2).wait()), f"{loop.__name__}: {name}"
        if loop is not unfreezing:
            model = Net()
            overlapping = Overlap(model, node)
            loop(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), node.rank)
            overlapping.close()
            for name, tensor in end(model).items():
                if "running" not in name:
                    torch.testing.assert_close(tensor, expected[name])
                else:
                    assert torch.equal(tensor, node.all_reduce(tensor / 2).wait()), "all have the same statistics"


def unequal(node: ProcessNode) -> None:
    model = nn.Linear(20, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def train() -> None:
        with DistributedLoop(model, optimizer, synchronous_sgd, node):
            for step in range(3 - node.rank):
                optimizer.zero_grad()
                loss(model, node.rank, step).backward()
                optimizer.step()

    with redirect_stderr(io.StringIO()) as printed:
        train()
    assert printed.getvalue().count("rank 1 after 2, but rank 0 after 3") == (not node.rank)
    assert not Replicas(node, node.device).find_different(list(model.parameters()))


def checkpointed(node: ProcessNode) -> None:
    def gradients(overlapping: bool) -> list[torch.Tensor]:
        torch.manual_seed(0)
        blocks, head = nn.ModuleList([nn.Linear(20, 20), nn.Linear(20, 20)]), nn.Linear(20, 1).requires_grad_(False)
        if overlapping:
            Overlap(nn.ModuleList([blocks, head]), node)
        x = torch.ones(3, 20, requires_grad=True)
        for block in blocks:
            x = checkpoint(block, x, use_reentrant=True)
        head(x).sum().backward()
        return [parameter.grad.clone() for parameter in blocks.parameters()]

    for one, other in zip(gradients(False), gradients(True), strict=True):
        torch.testing.assert_close(one, other)


def refuses(node: ProcessNode) -> None:
    model = nn.Sequential(nn.Linear(20, 4).requires_grad_(False), nn.Linear(4, 4))
    Overlap(model, node)
    model[0].requires_grad_(True)
    with pytest.raises(QuorateError, match=r"`0.bias` was frozen|`0.weight` was frozen"):
        loss(model, node.rank, 0).backward()
    model = nn.Linear(20, 4)
    with pytest.raises(QuorateError, match="LBFGS computes several gradients"):
        DistributedLoop(model, torch.optim.LBFGS(model.parameters()), synchronous_sgd, node)


def main() -> None:
    torch.set_num_threads(1)
    with group(timeout=100) as node:
        like_ddp(node)
        checkpointed(node)
        refuses(node)
    print("passed", flush=True)


def main_unequal() -> None:
    torch.set_num_threads(1)
    with group(timeout=100) as node:
        unequal(node)
        print("ended", flush=True)


if __name__ == "__main__":
    main()
