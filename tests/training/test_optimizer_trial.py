from __future__ import annotations

import copy
import random
import warnings
from functools import partial

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import RecipeError
from quorate.training import twins
from quorate.training.optimizer_trial import Behaviour, try_optimizer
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


@pytest.mark.parametrize("size", range(1, 6))
def test_plain_sgd_follows_its_rate_with_few_weights(size):
    for parameters in (nn.Linear(size, 1).parameters(), [torch.zeros(size)]):
        assert not try_optimizer(torch.optim.SGD(parameters, lr=0.01)).sets_own_rate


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


class ByRule(torch.optim.Optimizer):
    """Calls `rule(weight, state, group)` for each parameter with a gradient."""

    def __init__(self, rule, parameters=None, **settings):
        super().__init__(parameters or [torch.zeros(8, 8)], {"lr": 0.0, **settings})
        self.rule = rule

    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None:
                    self.rule(weight, self.state[weight], group)


def descend(weight, state, group):
    weight.sub_(group["lr"] * weight.grad)


def pull_back(weight, state, share):
    weight.lerp_(state.setdefault("anchor", weight.clone()), share)


@pytest.mark.parametrize(
    ("shares", "undoes"),
    [
        ([0.004] * 5, True),
        ([0.002] * 5, False),
        ([0, 0, 0, 0, 0.92], True),
        ([0, 0, 0, 0, 0.88], False),
        ([0, 0.1, 0.1, 0.1, 0.1], False),
        ([0.5, 0, 0, 0, 0], False),  # as Lookahead
    ],
)
def test_a_merge_is_undone_if_it_fades_in_each_of_five_steps_or_a_tenth_is_left(shares, undoes):
    def rule(weight, state, group):
        pull_back(weight, state, next(state.setdefault("shares", iter([0, 0, *shares]))))

    found = try_optimizer(ByRule(rule))
    assert (found.undoes_merges, found.failure, found.sets_own_rate) == (undoes, "", False)


@pytest.mark.parametrize(
    "groups",
    [
        [[torch.zeros(8, 8), torch.zeros(4)]],
        [[torch.zeros(8, 8), torch.zeros(2, 2).bfloat16()]],
        [[torch.zeros(8, 8)], [torch.zeros(2, 2)]],
        [[torch.zeros(())]],
        [[torch.zeros(4, dtype=torch.complex64), torch.zeros(4, dtype=torch.int8)]],
    ],
    ids=["vector", "dtype", "group", "scalar", "complex"],
)
def test_a_copy_of_one_small_kind_of_weights_is_found(groups):
    def rule(weight, state, group):
        pull_back(weight, state, float(weight.numel() <= 4))

    assert try_optimizer(ByRule(rule, [{"params": each} for each in groups])).undoes_merges


@pytest.mark.parametrize("project", [lambda weight: weight.sign_(), lambda weight: weight.sign_()[:7].zero_()])
def test_constraints_on_the_weights_are_no_copy(project):
    def rule(weight, state, group):
        if weight.dim() == 2:
            project(weight)

    found = try_optimizer(ByRule(rule, [torch.zeros(8, 8), torch.zeros(4)]))
    assert (found.conflict, found.failure) == ("", "")


@pytest.mark.parametrize("needs_state", [False, True])
def test_master_weights_that_the_constructor_has_put_into_the_state_are_found(needs_state):
    def rule(weight, state, group):
        if needs_state or state:
            weight.copy_(state["master"])

    weight = torch.zeros(8)
    optimizer = ByRule(rule, [weight])
    optimizer.state[weight]["master"] = torch.arange(8.0)
    assert try_optimizer(optimizer).undoes_merges


@pytest.mark.parametrize("first", [0, 0.0])
def test_a_schedule_free_optimizer_is_tried_in_training_mode_from_its_first_step(first):
    class WithModes(ByRule):
        def train(self):
            self.param_groups[0]["is_training"] = True

    def rule(weight, state, group):
        group["k"] += 1
        if group["is_training"] and group["averages"]:
            pull_back(weight, state, group["strength"] / group["k"])

    optimizer = WithModes(rule, k=first, is_training=False, averages=False, strength=1e-6)
    optimizer.param_groups[0].update(k=100_000, averages=True, strength=1.0)
    assert try_optimizer(optimizer).undoes_merges


@pytest.mark.parametrize(("limit", "failure"), [(40, ""), (39, "ValueError: 16 entries")])
def test_only_a_small_optimizer_is_tried_whole_if_its_miniature_fails(limit, failure, monkeypatch):
    def rule(weight, state, group):
        if len(weight) != 20:
            raise ValueError(f"{len(weight)} entries")

    monkeypatch.setattr(twins, "_WHOLE", limit)
    found = try_optimizer(ByRule(rule, [torch.zeros(20), torch.zeros(20)]))
    assert (found.failure, found.undoes_merges) == (failure, False)


def test_a_trial_is_silent_and_uses_up_no_random_numbers(capsys):
    def rule(weight, state, group):
        print(random.random())
        warnings.warn("deprecated", stacklevel=1)

    before = random.getstate()
    assert try_optimizer(ByRule(rule, [torch.zeros(())])).failure == ""
    assert random.getstate() == before
    assert capsys.readouterr().out == ""


def test_sparse_adam_is_tried_with_sparse_gradients():
    assert try_optimizer(torch.optim.SparseAdam([torch.zeros(4, 2)])) == Behaviour(decoupled_decay=(False,))


@pytest.mark.parametrize(
    ("speeds", "drifts"), [([0, 0.55, 0.55], True), ([0, 0.45, 0.45], False), ([0, 1, -1], False), ([1, 1, 1], False)]
)
def test_idle_weights_drift_if_they_begin_to_move_steadily_at_half_the_speed_of_others(speeds, drifts):
    def rule(weight, state, group):
        speed = next(state.setdefault("speeds", iter(speeds)), 0)
        weight.sub_(group["lr"] * torch.where(weight.grad == 0, speed, weight.grad.sign()))

    found = try_optimizer(ByRule(rule, [torch.zeros(2, 4)]))
    assert (found.undoes_merges, found.failure) == (drifts, "")


def test_an_optimizer_that_decays_its_rate_sets_its_own():
    def rule(weight, state, group):
        group["lr"].mul_(0.9)
        descend(weight, state, group)

    assert try_optimizer(ByRule(rule, lr=torch.tensor(0.1))).sets_own_rate


def test_a_rate_that_takes_effect_a_step_later_is_still_the_scripts():
    assert try_optimizer(torch.optim.ASGD([torch.zeros(4)])) == Behaviour(decoupled_decay=(False,))


def test_one_group_without_a_rate_is_enough_to_set_its_own():
    groups = [{"params": [torch.zeros(4)]}, {"params": [], "lr": None}]
    found = try_optimizer(ByRule(descend, groups, lr=0.1))
    assert found == Behaviour(sets_own_rate=True, decoupled_decay=(False, False))


def test_decay_is_decoupled_in_the_groups_where_it_shrinks_the_weights_by_the_rate():
    def rule(weight, state, group):
        if state:  # the first step only measures
            decay = group["weight_decay"] * weight
            weight.sub_(group["change"](group["lr"], weight.grad, decay))
        state["has_begun"] = True

    changes = [
        lambda rate, gradient, decay: rate * (gradient.sign() + decay),
        lambda rate, gradient, decay: rate * (gradient + decay),
        lambda rate, gradient, decay: rate * gradient.sign() + 0.9 * decay,
        lambda rate, gradient, decay: rate * (gradient.sign() - decay),
        lambda rate, gradient, decay: rate * (gradient.sign() + decay * (torch.arange(16) < 2)),
        lambda rate, gradient, decay: rate * (gradient.sign() + decay * (torch.arange(16) < 10)),  # as cautious decay
    ]
    groups = [{"params": [torch.zeros(16)], "change": each} for each in changes]
    found = try_optimizer(ByRule(rule, groups, weight_decay=100.0))
    assert found == Behaviour(decoupled_decay=(True, False, False, False, False, True))


@pytest.mark.parametrize(("share", "kept", "expected"), [(1, 0, ("rest", 1)), (1, 0.9, None), (0.8, 0, None)])
def test_a_compensation_is_an_entry_that_is_added_whole_and_once(share, kept, expected):
    def rule(weight, state, group):
        if not state:
            state["codes"] = torch.zeros_like(weight, dtype=torch.int8)
            state["unused"] = torch.zeros_like(weight)
            state["rest"] = torch.zeros_like(weight) if weight.dtype == torch.float16 else torch.zeros(1)
        weight.add_(share * state["rest"])
        state["rest"].mul_(kept)

    found = try_optimizer(ByRule(rule, [torch.zeros(4).half(), torch.zeros(3).half(), torch.zeros(2)]))
    assert found == Behaviour(decoupled_decay=(False,), compensation=expected)


def test_rounding_to_the_nearest_value_of_two_narrow_types_is_not_random():
    found = try_optimizer(ByRule(descend, [torch.zeros(16, 16).bfloat16(), torch.zeros(16).half()]))
    assert found == Behaviour(decoupled_decay=(False,))


def test_a_merge_is_tried_with_short_steps_no_decay_and_alternating_gradients_far_above_the_weights():
    seen = []

    def rule(weight, state, group):
        assert group["lr"] < 1e-3
        assert group["weight_decay"] == 0
        steps = state.setdefault("steps", [])
        steps.append((weight.clone(), weight.grad))
        if len(steps) == 3:
            seen[:] = steps
            raise RuntimeError("enough")

    assert "enough" in try_optimizer(ByRule(rule, lr=3.0, weight_decay=2.0)).failure
    (weight, first), (_, second), (_, third) = seen
    assert 0.5 <= weight.abs().min() < weight.abs().max() <= 1.5
    assert weight.min() < 0 < weight.max()
    assert first.abs().min() > 2 * weight.abs().max()
    assert first.equal(-second)
    assert first.equal(third)


def test_the_rate_is_ignored_even_if_only_some_weights_move():
    def rule(weight, state, group):
        weight[0].sub_(0.01 * weight.grad[0])

    assert try_optimizer(ByRule(rule)).sets_own_rate


def test_a_copy_of_pruned_weights_is_found_beside_ordinary_ones():
    def rule(weight, state, group):
        if weight.dim() == 2:
            weight[:, 0] = 0
            pull_back(weight, state, 1.0)

    assert try_optimizer(ByRule(rule, [torch.zeros(8, 8), torch.zeros(4)])).undoes_merges


def test_decoupled_decay_is_found_beside_a_much_longer_step():
    def rule(weight, state, group):
        weight.sub_(group["lr"] * (8 * weight.grad.sign() + group["weight_decay"] * weight))

    assert try_optimizer(ByRule(rule, weight_decay=0.1)).decoupled_decay == (True,)


@pytest.mark.parametrize(
    ("dtype", "is_random"), [(torch.bfloat16, True), (torch.float16, True), (torch.float32, False)]
)
def test_rounding_is_tried_with_a_small_share_of_the_gap_of_16_bits(dtype, is_random):
    def rule(weight, state, group):
        gap = torch.finfo(dtype).eps
        thresholds = torch.linspace(0.03, 1, weight.numel()).view_as(weight)  # in place of random numbers
        weight.sub_(gap * weight.grad.sign() * (group["lr"] * weight.grad.abs() / gap > thresholds))

    found = try_optimizer(ByRule(rule, [torch.zeros(16, 16, dtype=dtype), torch.zeros(16, 16)]))
    assert (found.rounds_randomly, found.failure) == (is_random, "")
