"""Cases of `test_rounding.py`: weights of 16 bits in a process group."""

from __future__ import annotations

import copy

import torch
import torch.distributed as dist
from torch import nn

import quorate
from tests.integrations.launch import flatten, run_cases

PROGRAMS = [
    {"name": "streaming_sgd", "fragments": 2},
    {"name": "local_sgd", "period": 1},
    {"name": "diloco", "period": 1, "outer_optimizer": "sgd"},
]
STEPS = 3


def create(*dtypes):
    model = nn.ParameterList(torch.full((3,), 1.5, dtype=each) for each in dtypes)
    return model, torch.optim.SGD(model.parameters(), torch.finfo(torch.bfloat16).eps)


def train(model, optimizer, steps, gradient):
    for _ in range(steps):
        optimizer.zero_grad()
        sum((each * gradient).sum() for each in model).backward()
        optimizer.step()


def case_small_means_survive_synchronize_and_a_checkpoint(folder):
    dist.init_process_group("gloo")
    own = torch.eye(3)[dist.get_rank()]
    plain, optimizer = create(torch.float32, torch.float32)
    train(plain, optimizer, STEPS, torch.eye(3).mean(0))
    for program in PROGRAMS:
        for second in (torch.bfloat16, torch.float32):
            saved = None
            for _ in range(STEPS):
                model, optimizer = create(torch.bfloat16, second)
                if saved:
                    model.load_state_dict(saved[0])
                with quorate.distributed(model, optimizer, program) as loop:
                    if saved:
                        loop.load_state_dict(saved[1])
                    train(model, optimizer, 1, own)
                    loop.synchronize()
                    with loop.checkpoint():
                        saved = copy.deepcopy((model.state_dict(), loop.state_dict()))
            torch.testing.assert_close(flatten(model), flatten(plain))


if __name__ == "__main__":
    run_cases(globals())
