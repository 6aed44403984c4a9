from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import RecipeError
from quorate.training._optimizer_trial import try_optimizer
from tests.loops import optimizers


def take_steps(model, optimizer, count):
    for _ in range(count):
        optimizer.zero_grad()
        model(torch.randn(2, 20)).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", [*optimizers.UNDOING, *optimizers.KEEPING, torch.optim.ASGD, torch.optim.Adagrad])
def test_only_optimizers_that_compute_the_weights_from_their_state_undo_merges(kind, dtype):
    found = try_optimizer(kind(nn.Linear(20, 20).to(dtype).parameters(), lr=0.0))  # as a warm-up begins
    assert (found.undoes_merges, found.failure) == (kind in optimizers.UNDOING, "")


def test_a_resumed_optimizer_is_recognised_and_stays_as_it_is():
    model = nn.Linear(20, 20)
    optimizer = optimizers.ScheduleFree(model.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)  # which replaces its method `step`
    take_steps(model, optimizer, 2)
    for state in optimizer.state.values():
        state["step"] = 100_000
    optimizer.register_step_pre_hook(lambda *_: pytest.fail("the script's hook has run"))
    before = copy.deepcopy([model.state_dict(), optimizer.state_dict(), torch.get_rng_state()])
    assert try_optimizer(optimizer).undoes_merges
    torch.testing.assert_close(
        [model.state_dict(), optimizer.state_dict(), torch.get_rng_state()], before, rtol=0, atol=0
    )


def test_master_weights_in_one_flat_tensor_are_recognised():
    class Flat(torch.optim.SGD):
        def step(self):
            (weight,) = self.param_groups[0]["params"]
            weight.data.copy_(self.master.sub_(0.01 * weight.grad.flatten()).view_as(weight))

    optimizer = Flat([nn.Parameter(torch.zeros(20, 20))])
    optimizer.master = torch.zeros(400)
    assert try_optimizer(optimizer).undoes_merges


@pytest.mark.parametrize(
    ("kind", "is_decoupled", "sets_own_rate"),
    [
        (torch.optim.SGD, False, False),
        (torch.optim.Adam, False, False),
        (torch.optim.Rprop, False, True),
        (optimizers.OwnAdamW, True, False),
        (optimizers.WithoutRate, True, True),
    ],
)
def test_decay_and_rate_are_found_by_their_effects(kind, is_decoupled, sets_own_rate):
    found = try_optimizer(kind(nn.Linear(20, 20).parameters()))
    assert (found.decoupled_decay, found.sets_own_rate) == ((is_decoupled,), sets_own_rate)


def test_a_recipe_with_local_steps_refuses_master_weights(tmp_path):
    data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randint(2, (64,)))
    with pytest.raises(RecipeError, match="would undo"):
        quorate.run(
            quorate.Task(lambda: nn.Linear(4, 2), nn.functional.cross_entropy, data, data),
            optimizer=lambda params: optimizers.MasterWeights(params),
            program={"name": "streaming_sgd", "steps": 4},
            workers=2,
            out=tmp_path / "run",
        )


@pytest.mark.parametrize(("shape", "drifts"), [((64, 64), True), ((1000, 5), True), ((20, 20), False)])
def test_weights_that_drift_without_a_gradient_rule_out_local_steps(shape, drifts):
    found = try_optimizer(optimizers.SignOfCodes([nn.Parameter(torch.zeros(3)), nn.Parameter(torch.zeros(shape))]))
    assert ("gradient is 0" in found.conflict, found.failure) == (drifts, "")


@pytest.mark.parametrize(
    ("kind", "compensation", "rounds_randomly"),
    [
        (optimizers.Kahan, ("lost", 1), False),
        (optimizers.NegativeKahan, ("excess", -1), False),
        (optimizers.StochasticRounding, None, True),
        (torch.optim.AdamW, None, False),
        (torch.optim.RMSprop, None, False),
        (torch.optim.Rprop, None, False),
    ],
)
def test_the_rounding_of_16_bits_is_found_by_its_effects(kind, compensation, rounds_randomly):
    found = try_optimizer(kind(nn.Linear(20, 20).bfloat16().parameters()))
    assert (found.compensation, found.rounds_randomly) == (compensation, rounds_randomly)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.NAdam, partial(torch.optim.SGD, momentum=0.9)])
def test_the_momentum_of_a_resumed_optimizer_is_no_drift(kind, dtype):
    weight = nn.Parameter(torch.ones(20, 20, dtype=dtype))
    weight.grad = torch.full_like(weight, 100)
    optimizer = kind([weight])
    optimizer.step()
    found = try_optimizer(optimizer)
    assert (found.conflict, found.compensation, found.failure) == ("", None, "")
