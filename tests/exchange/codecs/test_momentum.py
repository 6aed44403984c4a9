from __future__ import annotations

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.momentum import Momentum
from quorate.exchange.exchange import Exchange
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from tests.tiny import randn, train, training


def test_sends_the_exponential_mean_of_the_updates():
    codec, updates = Momentum(0.75), randn(5, 6, dtype=torch.float64)
    state, mean = codec.init(updates[0]), torch.zeros(6, dtype=torch.float64)
    for step, update in enumerate(updates):
        head, _, state = codec.encode(update.clone(), state, StepContext(step, 0, 1, Rand(0)))
        mean = 0.75 * mean + 0.25 * update
        torch.testing.assert_close(head, mean)


def test_is_the_momentum_of_sgd_with_another_learning_rate():
    settings = {"steps": 9, "batch": 4}
    ours, _ = train(
        synchronous_sgd, training(), Exchange(Momentum(0.5)), optimizer=Optimizer("sgd", {"lr": 0.2}), **settings
    )
    theirs, _ = train(synchronous_sgd, training(), optimizer=Optimizer("sgd", {"lr": 0.1, "momentum": 0.5}), **settings)
    torch.testing.assert_close(ours[0], theirs[0], rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("beta", [-0.1, 1.0, float("nan")])
def test_refuses_a_share_that_is_out_of_range(beta):
    with pytest.raises(RecipeError, match="`beta` must be from 0 to below 1"):
        Momentum(beta)
