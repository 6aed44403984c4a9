from __future__ import annotations

from math import inf, log, sqrt
from statistics import fmean

import pytest
import torch

from quorate.loops.federation.worker.fresh_optimizers import FreshOptimizers

BETA = 0.9


def make_adam(tensors=1):
    return torch.optim.Adam([torch.zeros(2) for _ in range(tensors)], betas=(0.5, BETA))


def set_squares(adam, squares, step, beta=BETA):
    """Give the first tensors the state after some steps with constant squared gradients of these means."""
    for parameter, square in zip(adam.param_groups[0]["params"], squares, strict=False):
        values = torch.tensor([0.5, 1.5]) * square * (1 - beta**step)
        adam.state[parameter] = {"step": torch.tensor(float(step)), "exp_avg_sq": values}


def begin(optimizers, missed, scale=None):
    fresh = FreshOptimizers(optimizers)
    fresh.begin(missed, scale)
    return fresh


@pytest.mark.parametrize("missed", [0, 3, 50])
def test_optimizers_like_adam_warm_up_for_ten_steps_and_less_in_a_young_run(missed):
    foreign = torch.optim.Optimizer([torch.zeros(1)], {"betas": (0.9, 0.99), "eps": 1e-8})
    lion = torch.optim.Optimizer([torch.zeros(1)], {"betas": (0.9, 0.99)})
    optimizers = [lion, make_adam(), foreign, torch.optim.RMSprop([torch.zeros(1)])]
    fresh = begin(optimizers, missed)
    for step in range(1, 13):
        factor = max(step / 10, step / (missed + step)) if step < 10 else 1
        assert [fresh.get_factor(each) for each in optimizers] == [1, factor, factor, factor]
        fresh.end_step(1.0)


def test_sgd_has_no_warm_up_and_no_scale():
    fresh = begin([torch.optim.SGD([torch.zeros(1)], momentum=0.9)], 50)
    fresh.end_step(1.0)
    assert (fresh.warm_up, fresh.scale) == (1, None)


@pytest.mark.parametrize(("missed", "expected"), [(10, [1, 3]), (11, [3, 5])])
def test_a_late_adam_gets_the_mean_of_its_first_squares_added_once(missed, expected):
    adam = make_adam()
    set_squares(adam, [2], 1, beta=0)
    fresh = begin([adam], missed)
    (state,) = adam.state.values()
    for _ in range(2):
        fresh.end_step(1.0)
        assert state["exp_avg_sq"].tolist() == expected


@pytest.mark.parametrize(("missed", "measured"), [(0, [16, 32]), (3, [*range(1, 17), 32])])
def test_the_scale_is_measured_every_16_steps_and_in_a_newcomers_first_ones(missed, measured):
    adam = make_adam()
    fresh = begin([adam], missed)
    expected = None
    for step in range(1, 35):
        set_squares(adam, [2**step], step)
        fresh.end_step(1.0)
        assert fresh.scale == expected
        if step in measured:  # and read a step later
            expected = round(log(2**step), 2)


@pytest.mark.parametrize(
    ("squares", "counted"),
    [([1e-12, 0, 5, inf, 1e9], [1e-12, 5, 1e9]), ([0], []), (range(1, 17), [1, 4, 7, 10, 13, 16])],
)
def test_the_scale_is_the_mean_logarithm_of_a_sample_of_the_valid_tensors(squares, counted):
    adam = make_adam(len(squares) + 1)
    set_squares(adam, squares, 3)
    fresh = begin([adam], 3)
    fresh.end_step(1.0)
    fresh.end_step(1.0)
    assert fresh.scale == (round(fmean(map(log, counted)), 2) if counted else None)


def test_the_bias_of_bfloat16_squares_is_corrected_in_float32():
    adam = torch.optim.Adam([torch.zeros(1)], betas=(0.5, BETA))
    squares = torch.tensor([1.0], dtype=torch.bfloat16)
    for step in range(1, 20):
        adam.state[adam.param_groups[0]["params"][0]] = {"step": step, "exp_avg_sq": squares}
        fresh = begin([adam], 3)
        fresh.end_step(1.0)
        fresh.end_step(1.0)
        assert fresh.scale == round(-log(1 - BETA**step), 2)


@pytest.mark.parametrize(("earlier", "gain"), [(50.0, 1.0), (50.0, 2.5), (0.1, 1.0), (1e6, 1.0)])
def test_steps_are_as_short_as_those_of_an_adam_that_remembers_the_earlier_gradients(earlier, gain):
    beta = BETA**gain
    mean_square = 0.0
    for square in [earlier] * 5 + [2.0] * 3:
        mean_square = beta * mean_square + (1 - beta) * square
    mean_square /= 1 - beta**8

    adam = make_adam()
    other = make_adam()
    fresh = begin([adam, other], 5, log(earlier))
    for step in (1, 2, 3):
        set_squares(adam, [2.0], step, beta)
        fresh.end_step(gain)
    assert fresh.scale == round(log(mean_square), 2)
    shortening = min(1, max(0.05, round(sqrt(2.0 / mean_square), 2)))
    assert [fresh.get_factor(adam), fresh.get_factor(other)] == pytest.approx([4 / 9 * shortening, 4 / 9])

    fresh.begin(8, None)
    fresh.end_step(gain)
    assert (fresh.scale, fresh.get_factor(adam)) == (None, 2 / 10)
