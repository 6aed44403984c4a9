from __future__ import annotations

import pickle

import numpy as np
import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.step.boost import Boost, RateFactors
from quorate.programs.scaling.clock import WorkClock
from quorate.training.optimizer_trial import Behaviour, try_optimizer
from tests.loops import optimizers


def create(kind, lr, decay):
    weight = nn.Parameter(torch.linspace(-1, 1, 8))
    weight.grad = torch.linspace(3, -1, 8)
    return weight, kind([weight], lr=lr, weight_decay=decay)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, optimizers.OwnAdamW, optimizers.WithoutRate])
@pytest.mark.parametrize("stretches_result", [False, True])
def test_a_boosted_step_is_that_of_a_higher_rate_with_the_same_decay(kind, stretches_result):
    weight, optimizer = create(kind, 0.01, 0.6)
    settings = dict(optimizer.param_groups[0])
    with Boost(optimizer, try_optimizer(optimizer)._replace(sets_own_rate=stretches_result)).apply(RateFactors(3, 2)):
        optimizer.step()
    expected, plain = create(kind, 0.06, 0.2)
    plain.step()
    torch.testing.assert_close(weight, expected)
    assert optimizer.param_groups[0] == settings


def test_a_compiled_step_is_lengthened_without_any_new_number():
    weight, optimizer = create(torch.optim.AdamW, 0.01, 0.6)
    settings = dict(optimizer.param_groups[0])
    with Boost(optimizer, try_optimizer(optimizer)).apply(RateFactors(3, 2, gain=4), is_compiled=True):
        assert optimizer.param_groups[0] == settings
        optimizer.step()
    expected, plain = create(torch.optim.AdamW, 0.06, 0.2)
    plain.step()
    torch.testing.assert_close(weight, expected)


def test_what_is_written_within_a_step_is_kept_as_plain_numbers():
    weight, optimizer = create(optimizers.OwnAdamW, 0.01, 0.6)
    group = optimizer.param_groups[0]
    with Boost(optimizer, try_optimizer(optimizer)).apply(RateFactors(3, 2)):
        optimizer.state[weight]["last"] = group["lr"]
        group["lr"] = 0.5 * group["lr"] - 0.001
        group["weight_decay"] = 0.3
    assert (group["lr"], group["weight_decay"]) == (0.004, 0.3)
    assert type(group["lr"]) is type(optimizer.state[weight]["last"]) is float


def test_an_unforeseen_write_to_a_raised_tensor_is_refused():
    _, optimizer = create(optimizers.OwnAdamW, torch.tensor(0.01), 0.0)
    boost = Boost(optimizer, try_optimizer(optimizer))
    with pytest.raises(QuorateError, match="give it a float"), boost.apply(RateFactors(3)):
        optimizer.param_groups[0]["lr"].mul_(0.5)


def test_a_hook_that_converts_the_rate_is_followed_once_known_and_refused_before():
    _, optimizer = create(torch.optim.AdamW, 0.01, 0.0)
    group = optimizer.param_groups[0]

    def halve(boost, factor):
        with boost.apply(RateFactors(factor), has_hooks=True):
            group["lr"] = float(group["lr"]) / 2

    boost = Boost(optimizer, try_optimizer(optimizer))
    halve(boost, 1)
    halve(boost, 3)
    assert group["lr"] == 0.0025
    with pytest.raises(QuorateError, match="no longer known"):
        halve(Boost(optimizer, try_optimizer(optimizer)), 3)


def create_groups(kind, rates, decays):
    groups = []
    for rate, decay in zip(rates, decays, strict=True):
        weight = nn.Parameter(torch.tensor([2.0, -3.0]))
        weight.grad = torch.tensor([0.5, 4.0])
        idle = nn.Parameter(torch.ones(1))
        groups.append({"params": [weight, idle], "lr": rate, "weight_decay": decay})
    return [each["params"] for each in groups], kind(groups)


@pytest.mark.parametrize(("mean_gain", "limited"), [(1.5, 3), (2.5, 4)])
def test_the_clocks_gain_moves_from_the_boost_to_the_stretch_and_is_at_most_twice_its_mean(mean_gain, limited):
    clock = WorkClock()
    clock.gain = 4
    clock.updates = 9
    clock.surplus = 10 * mean_gain - 9 - 4
    assert RateFactors(6, 5, [0.1], 7).follow_clock(clock) == (1.5, 20, [0.1], limited, (), 0.0, False)
    assert RateFactors(6, 5, [0.1], 7, keeps_betas=True).follow_clock(clock).gain == 1


@pytest.mark.parametrize(("boost", "stretch"), [(1, 1), (1, 2), (4, 1), (4, 3), (0.5, 2)])
@pytest.mark.parametrize("sets_own_rate", [False, True])
def test_each_group_steps_with_its_given_rate_and_keeps_its_own_settings(boost, stretch, sets_own_rate):
    for kind, divisor in ((torch.optim.AdamW, boost), (torch.optim.SGD, 1)):  # SGD's decay is part of its gradient
        weights, optimizer = create_groups(kind, [0.5, 0.7], [0.2, 0.6])
        rates = [0.01, 0.03]
        raised = [each * boost * stretch for each in rates]
        expected, plain = create_groups(kind, raised, [0.2 / divisor, 0.6 / divisor])
        booster = Boost(optimizer, Behaviour(sets_own_rate=sets_own_rate))
        for _ in range(2):
            with booster.apply(RateFactors(boost, stretch, rates)):
                assert booster.call_with_own_settings(lambda own=optimizer: own.param_groups[1]["lr"]) == 0.7
                optimizer.step()
            plain.step()
        torch.testing.assert_close(weights, expected)
        assert [(each["lr"], each["weight_decay"]) for each in optimizer.param_groups] == [(0.5, 0.2), (0.7, 0.6)]


@pytest.mark.parametrize(("tried", "decays"), [((True, False), [1, 8, 3]), ((False, True), [4, 2, 12])])
def test_decay_follows_each_groups_trial_and_an_added_group_follows_the_first(tried, decays):
    _, optimizer = create_groups(optimizers.OwnAdamW, [0.1] * 4, [4.0, 8.0, 12.0, None])
    with Boost(optimizer, Behaviour(decoupled_decay=tried)).apply(RateFactors(4)):
        assert [each["weight_decay"] for each in optimizer.param_groups] == [*decays, None]


@pytest.mark.parametrize(("boost", "stretch"), [(3, 1), (1, 3)])
@pytest.mark.parametrize(("second_rate", "sets_own_rate"), [(0.1, True), (None, False)])
def test_a_step_that_ignores_the_rate_is_stretched(boost, stretch, second_rate, sets_own_rate):
    weights, optimizer = create_groups(optimizers.OwnAdamW, [0.1, second_rate], [0, 0])
    with Boost(optimizer, Behaviour(sets_own_rate=sets_own_rate)).apply(RateFactors(boost, stretch, [0.2, 0.2])):
        weights[1][0].data.add_(0.5)
    assert weights[1][0].tolist() == [3.5, -1.5]


def test_a_frozen_weight_is_not_stretched():
    weight, optimizer = create(torch.optim.SGD, 0.1, 0)
    weight.requires_grad_(False)
    with Boost(optimizer, Behaviour(sets_own_rate=True)).apply(RateFactors(3)):
        weight.zero_()
    assert not weight.any()


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.NAdam, optimizers.ClippedAdamW])
@pytest.mark.parametrize(
    ("betas", "gain", "shortened"),
    [
        ((0.9, 0.99), 1.5, (0.9, 0.99**1.5)),
        ((0.9, 0.98), 4, (0.9, 0.95)),
        ((0.97, 0.98), 4, (0.95, 0.95)),
        ((0.5, 0.9), 4, (0.5, 0.9)),
    ],
)
def test_the_betas_fall_with_the_gain_but_not_below_their_limits(kind, betas, gain, shortened):
    optimizer = kind([torch.zeros(1)], betas=betas)
    with Boost(optimizer, Behaviour()).apply(RateFactors(gain=gain)):
        assert optimizer.param_groups[0]["betas"] == shortened


@pytest.mark.parametrize(
    ("kind", "settings", "has_hooks"),
    [
        (torch.optim.Adam, {}, True),
        (torch.optim.Adam, {"lr": torch.tensor(0.1)}, False),
        (torch.optim.Adam, {"betas": (torch.tensor(0.9), torch.tensor(0.999))}, False),
    ],
)
def test_betas_stay_if_the_step_has_hooks_or_may_be_compiled(kind, settings, has_hooks):
    optimizer = kind([torch.zeros(1)], **settings)
    with Boost(optimizer, Behaviour()).apply(RateFactors(gain=4), has_hooks):
        assert optimizer.param_groups[0]["betas"][1] == 0.999


@pytest.mark.parametrize(
    "change",
    [
        lambda rate: rate + 0.25,
        lambda rate: 2 + rate,
        lambda rate: rate / 4,
        lambda rate: np.float32(0.25) * rate,
        lambda rate: rate - rate * 0.25,
    ],
)
def test_arithmetic_on_a_raised_rate_changes_the_scripts_rate_alike(change):
    _, optimizer = create(optimizers.OwnAdamW, 0.5, 0)
    group = optimizer.param_groups[0]
    optimizer.state["calls"] = 1  # not each entry is a parameter's
    with Boost(optimizer, Behaviour()).apply(RateFactors(3)):
        assert float(group["lr"]) == 1.5
        group["lr"] = change(group["lr"])
        assert group["lr"] == float(change(1.5))
    assert group["lr"] == change(0.5)


def test_a_raised_rate_is_a_plain_number_in_ratios_pickles_and_the_state():
    weight, optimizer = create(optimizers.OwnAdamW, 0.0, 0)
    with Boost(optimizer, Behaviour()).apply(RateFactors(3, rates=[0.5])):
        rate = optimizer.param_groups[0]["lr"]
        optimizer.state[weight]["last"] = rate
    found = [rate / (4 * rate), pickle.loads(pickle.dumps(rate)), optimizer.state[weight]["last"]]
    assert found == [0.25, 1.5, 1.5]
    assert set(map(type, found)) == {float}


@pytest.mark.parametrize(("own", "has_hooks"), [(0.5, False), (torch.tensor(0.5), False), (0.5, True)])
def test_the_rate_is_raised_in_each_step_while_nothing_writes_it(own, has_hooks):
    _, optimizer = create(torch.optim.SGD, own, 0)
    group = optimizer.param_groups[0]
    boost = Boost(optimizer, Behaviour())
    for _ in range(2):
        with boost.apply(RateFactors(3, rates=[0.25]), has_hooks):
            assert group["lr"] == 0.75
            assert has_hooks or type(group["lr"]) is type(own)  # which a compiled step needs
        assert group["lr"] is own


@pytest.mark.parametrize(("has_hooks", "first_boost"), [(False, 3), (True, 1)])
def test_steps_are_stretched_once_the_rate_of_any_group_has_been_overwritten(has_hooks, first_boost):
    weights, optimizer = create_groups(torch.optim.SGD, [0.5, 0.5], [0, 0])
    boost = Boost(optimizer, Behaviour())
    with boost.apply(RateFactors(first_boost), has_hooks):
        optimizer.param_groups[0]["lr"] = 0.25
    assert [each["lr"] for each in optimizer.param_groups] == [0.25, 0.5]
    for _ in range(2):
        with boost.apply(RateFactors(3), has_hooks):
            weights[0][0].data.add_(1)
    assert weights[0][0].tolist() == [8, 3]


def test_a_hook_may_fill_a_tensor_rate():
    own = torch.tensor(0.5)
    weights, optimizer = create_groups(torch.optim.SGD, [own, 0.5], [0, 0])
    with Boost(optimizer, Behaviour()).apply(RateFactors(3, rates=[0.1, 0.1]), has_hooks=True):
        optimizer.param_groups[0]["lr"].fill_(0.25)
        optimizer.step()
    assert optimizer.param_groups[0]["lr"] is own
    assert own == 0.25
    assert weights[0][0].tolist() == [2 - 0.75 * 0.5, -3 - 0.75 * 4]


def test_a_failed_step_restores_the_rate():
    _, optimizer = create(torch.optim.SGD, 0.5, 0)
    with pytest.raises(MemoryError), Boost(optimizer, Behaviour()).apply(RateFactors(3)):
        raise MemoryError
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_a_closure_does_not_change_how_an_optimizer_without_a_rate_is_boosted():
    weight, optimizer = create(optimizers.WithoutRate, 0.01, 0.6)
    boost = Boost(optimizer, Behaviour(decoupled_decay=(True,)))
    with boost.apply(RateFactors(3)):
        assert boost.call_with_own_settings(lambda: optimizer.param_groups[0]["weight_decay"]) == 0.6
        optimizer.step()
    expected, plain = create(optimizers.WithoutRate, 0.03, 0.2)
    plain.step()
    torch.testing.assert_close(weight, expected)


@pytest.mark.skipif(np.lib.NumpyVersion(np.__version__) < "2.1.0", reason="needs NumPy 2.1")
@pytest.mark.parametrize("kind", [np.float64, np.float32, np.int64])
def test_a_hook_may_compute_with_the_rate_in_numpy(kind):
    _, optimizer = create(torch.optim.SGD, 0.5, 0.0)
    group = optimizer.param_groups[0]
    with Boost(optimizer, try_optimizer(optimizer)).apply(RateFactors(4), has_hooks=True):
        rate = group["lr"]
        assert kind(1) < rate < kind(3)
        assert rate == kind(2)
        assert (kind(7) - rate, kind(6) / rate, np.square(rate)) == (5, 3, 4)
        weights = alias = np.ones(2)
        weights *= rate
        assert (alias * rate).tolist() == [4, 4]
        group["lr"] = kind(1) + kind(3) * rate * kind(5)
    assert group["lr"] == 1 + 3 * 0.5 * 5


def write_raised_rate(change):
    """Return the script's rate of 0.5 after a hook has changed it within a step at four times that rate."""
    _, optimizer = create(torch.optim.SGD, 0.5, 0.0)
    group = optimizer.param_groups[0]
    with Boost(optimizer, try_optimizer(optimizer)).apply(RateFactors(4), has_hooks=True):
        assert group["lr"] == 2
        group["lr"] = change(group["lr"])
    return group["lr"]


def test_a_subtracted_rate_is_the_scripts_own():
    assert write_raised_rate(lambda rate: 3 - rate) == 2.5


@pytest.mark.parametrize(
    "change",
    [
        lambda rate: np.maximum(rate, 1e-5),
        lambda rate: np.clip(rate / 2, 0, 9),
        lambda rate: float(rate / 2 + 1),
        lambda rate: rate**2,
        lambda rate: 1 / rate,
        lambda rate: round(rate / 2, 6),
        abs,
    ],
    ids=["maximum", "clip", "float", "power", "inverse", "round", "abs"],
)
def test_a_write_that_loses_the_scripts_rate_is_refused(change):
    with pytest.raises(QuorateError, match="no longer known"):
        write_raised_rate(change)


def test_the_betas_of_another_librarys_optimizer_are_shortened_only_within_the_step():
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = optimizers.Lion([weight])
    with Boost(optimizer, Behaviour()).apply(RateFactors(gain=3)):
        optimizer.step()
    assert optimizer.state[weight]["mean"].item() == pytest.approx(1 - 0.99**3)
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.99)
