from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError, RunError
from quorate.core.prng import Rand
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from tests.tiny import train, training

DATA = Data(torch.ones(8, 1), torch.full((8, 1), 3.0))


def assign(teacher, student):
    teacher.data = 0.9 * teacher.data + 0.1 * student.data


WRITES = {
    "lerp_": lambda teacher, student: teacher.lerp_(student, 0.1),
    "data": lambda teacher, student: teacher.data.mul_(0.9).add_(student.data, alpha=0.1),
    "assignment": assign,
    "foreach": lambda teacher, student: torch._foreach_lerp_([teacher], [student], 0.1),
    "out": lambda teacher, student: torch.lerp(teacher, student, 0.1, out=teacher),
    "item": lambda teacher, student: teacher.__setitem__(0, 0.9 * teacher[0] + 0.1 * student[0]),
}


class MeanTeacher(nn.Module):
    def __init__(self, write, frozen=True, first=0):
        super().__init__()
        self.teacher = nn.Parameter(torch.zeros(1), requires_grad=not frozen)
        self.student, self.constant = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.ones(1), requires_grad=False)
        self.write, self.waits = write, first

    def forward(self, x):
        self.waits -= 1
        if self.waits < 0:
            with torch.no_grad():
                self.write(self.teacher, self.student)
        return self.student * self.constant * x


def task_of(*args, **named):
    return Task(partial(MeanTeacher, *args, **named), functional.mse_loss, DATA, DATA)


def descend(made):
    return train(synchronous_sgd, made, optimizer=Optimizer("sgd", {"lr": 0.1}), steps=6, batch=2)


@pytest.mark.integration
@pytest.mark.parametrize("name", WRITES)
def test_a_teacher_is_that_of_a_plain_loop(name):
    model = MeanTeacher(WRITES[name])
    for _ in range(6):
        model.student.data -= 0.1 * torch.autograd.grad(functional.mse_loss(model(DATA.x), DATA.y), model.student)[0]
    made = training(task_of(WRITES[name]))
    assert [name for name, _, _ in made.layout.places] == ["model.student", "model.teacher"]
    torch.testing.assert_close(descend(made)[0][0], torch.cat([model.student, model.teacher]).detach())


def test_a_teacher_that_changes_in_later_steps_only_is_refused():
    with pytest.raises(RunError, match="frozen parameter `teacher` in some steps only"):
        descend(training(task_of(WRITES["data"], first=10)))


def test_a_teacher_that_is_not_frozen_is_refused():
    with pytest.raises(RunError, match=r"parameter `teacher` .* `requires_grad`"):
        descend(training(task_of(WRITES["data"], frozen=False)))


@pytest.mark.integration
def test_a_divided_model_with_a_teacher_is_refused():
    with pytest.raises(RecipeError, match="frozen parameter `teacher`"):
        DividedTraining(task_of(WRITES["data"]), iid, 2, Rand(0))
