from __future__ import annotations

import torch

from quorate.runs.recipe.recipe import load
from quorate.training.repeated_gradient import with_repeated_gradients
from tests.commands import RECIPES


def test_cached_gradient_is_returned_for_any_parameters():
    training = load(RECIPES / "first_run.toml").training(3, None)
    cheap, start = with_repeated_gradients(training), training.initial()
    batches = [cheap.batch(rank, step, 32) for rank in (0, 1) for step in (0, 1)]
    loss, first = cheap.gradient(start, batches[0])
    few = batches[0]._replace(indices=batches[0].indices[:4], size=4)
    assert torch.equal(first, training.gradient(start, few)[1])
    kept = first.clone()
    first.zero_()  # a program may write to it
    assert cheap.gradient(start + 1, batches[1])[0] == loss
    assert torch.equal(cheap.gradient(start + 1, batches[1])[1], kept)
    assert not torch.equal(cheap.gradient(start, batches[2])[1], kept)
    assert training.gradient is not cheap.gradient
