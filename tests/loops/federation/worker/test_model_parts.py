from __future__ import annotations

import torch

from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.setup import Settings
from tests.loops.federation.worker.stand_ins import make_model


def test_the_setup_names_the_optimizer_and_for_audits_the_arithmetic():
    model = make_model()
    optimizers = [torch.optim.SGD(model.parameters())]
    setup = ModelParts(model, optimizers, Settings()).setup
    assert (setup.optimizers["optimizer"], setup.arithmetic) == ("SGD", "")
    assert ModelParts(model, optimizers, Settings(audits=0.5)).setup.arithmetic.startswith(f"{torch.__version__} ")
