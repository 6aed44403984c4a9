from __future__ import annotations

import pytest
import torch

from quorate.loops.script.rate_changes import find_rate_changes


@pytest.mark.parametrize(
    ("rates", "positions"),
    [([1, 0.1, 1], []), ([1, 0.01, 0.01, 1], [1, 3]), ([1, 0.2, 0.04, 0.008], [2]), ([1, 0, 1, 0, 0.01], [4])],
)
def test_parameters_are_divided_where_their_rates_are_far_apart_even_during_a_warm_up(rates, positions):
    parameters = [torch.zeros(1, requires_grad=True) for _ in rates]
    optimizer = torch.optim.SGD([{"params": [each], "lr": rate} for each, rate in zip(parameters, rates, strict=True)])
    assert find_rate_changes(parameters, [optimizer]) == positions
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    assert find_rate_changes(parameters, [optimizer]) == positions


def test_ratios_that_a_scheduler_makes_count_too():
    parameters = [torch.zeros(1, requires_grad=True) for _ in range(2)]
    optimizer = torch.optim.SGD([{"params": [each]} for each in parameters], 1.0)
    torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda _: 1, lambda _: 0.001])
    assert find_rate_changes(parameters, [optimizer]) == [1]
