from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.group.training_loop import DistributedLoop, Driven
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.forked import as_torchrun


def test_optimizers_that_can_not_train_the_model_are_refused():
    # The results of loops are tested on two processes, in overlap_program.py and guest_program.py.
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    first, whole, other = (torch.optim.SGD(each.parameters(), 0.1) for each in (model[0], model, nn.Linear(1, 1)))
    for optimizer, message in (
        ([first, whole], "several optimizers have the parameter `0.weight`"),
        (other, "no parameter of the model"),
        (object.__new__(type("DPOptimizer", (torch.optim.Optimizer,), {})), "unprotected gradients"),
        (object.__new__(torch.optim.SGD), "has no step hooks"),
        ([], "there is no optimizer"),
        (model, "`Sequential` is not a `torch.optim.Optimizer`"),
    ):
        with pytest.raises(QuorateError, match=message):
            DistributedLoop(model, optimizer, synchronous_sgd, node=None)


def test_the_old_name_of_the_class_is_valid_without_a_warning():
    assert Driven is DistributedLoop


@pytest.mark.processes
def test_ordinary_loops_do_what_they_do_with_ddp(tmp_path):
    # The assertions are in loop_program.py: clipping, accumulation, closures, a GradScaler, layers that are unfrozen.
    assert as_torchrun("tests.engines.processes.loop_program", 2, tmp_path).count("passed") == 2


@pytest.mark.processes
def test_unequal_numbers_of_steps_are_refused(tmp_path):
    assert "refused" in as_torchrun("tests.engines.processes.unequal_program", 2, tmp_path)
