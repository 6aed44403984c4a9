from __future__ import annotations

import torch

from quorate.loops._federation.setup import Settings
from quorate.loops._federation.worker.model_parts import ModelParts
from tests.loops.federation.worker.stand_ins import make_model


def test_the_squares_of_all_optimizers_are_listed_unless_other_processes_share_them():
    model = make_model()
    model(torch.ones(2, dtype=torch.float64)).backward()
    optimizers = [torch.optim.Adam([each]) for each in (model.bias, model.weight)]
    for each in optimizers:
        each.step()
    parts = ModelParts(model, optimizers, Settings())
    assert [(each.offset, each.values.numel()) for each in parts.list_squares()] == [(2, 1), (0, 2)]
    parts.is_replicated = True
    assert parts.list_squares() == []


def test_the_setup_names_the_optimizer_and_for_audits_the_arithmetic():
    model = make_model()
    optimizers = [torch.optim.SGD(model.parameters())]
    setup = ModelParts(model, optimizers, Settings()).setup
    assert (setup.optimizers["optimizer"], setup.arithmetic) == ("SGD", "")
    assert ModelParts(model, optimizers, Settings(audits=0.5)).setup.arithmetic.startswith(f"{torch.__version__} ")
