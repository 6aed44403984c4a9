from __future__ import annotations

import pytest
import torch
from torch.optim import lr_scheduler as lr

from quorate.runs.own_loop._federation.schedules import Schedules

KINDS = {
    "cosine": lambda each: lr.CosineAnnealingLR(each, 40),
    "one cycle": lambda each: lr.OneCycleLR(each, 1.0, 40),
    "sequential": lambda each: lr.SequentialLR(each, [lr.LinearLR(each), lr.ExponentialLR(each, 0.9)], [5]),
    "chained": lambda each: lr.ChainedScheduler([lr.LinearLR(each), lr.ExponentialLR(each, 0.9)]),
}


def list_rates(kind, every, skipped, known):
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = KINDS[kind](optimizer)
    schedules = Schedules([optimizer], not skipped, pytest.fail)
    rates = []
    for made in range(40 - skipped):
        schedules.catch_up(made, skipped, known)
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        if (made + 1) % every == 0:
            scheduler.step()
    return rates, schedules.pace


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("kind", KINDS)
def test_a_newcomer_has_the_rates_of_a_worker_that_made_all_steps(kind, every):
    expected, pace = list_rates(kind, every, 0, {})
    assert list_rates(kind, every, 21, pace)[0] == pytest.approx(expected[21:])


def test_a_scheduler_that_no_other_worker_has_is_reported():
    with pytest.raises(pytest.fail.Exception, match="no other worker has this scheduler"):
        list_rates("cosine", 1, 21, {})


def test_a_rate_that_is_set_by_hand_is_reported():
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    warnings = []
    schedules = Schedules([optimizer], False, warnings.append)
    for rate in (1.0, 0.5):
        optimizer.param_groups[0]["lr"] = rate
        schedules.warn_if_set_by_hand()
    assert len(warnings) == 1


@pytest.mark.parametrize("every", [1, 2])
def test_a_slow_worker_that_skips_again_and_again_keeps_to_the_schedule(every):
    expected, pace = list_rates("cosine", every, 0, {})
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = KINDS["cosine"](optimizer)
    schedules = Schedules([optimizer], True, pytest.fail)
    for made in range(13):
        schedules.catch_up(made, 2 * made, pace)
        assert optimizer.param_groups[0]["lr"] == pytest.approx(expected[3 * made])
        optimizer.step()
        if (made + 1) % every == 0:
            scheduler.step()


@pytest.mark.parametrize("make", [KINDS["one cycle"], lambda each: lr.LambdaLR(each, lambda step: 1 - step / 39.5)])
def test_a_schedule_is_exhausted_after_its_last_step(make):
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = make(optimizer)
    schedules = Schedules([optimizer], True, pytest.fail)
    schedules.catch_up(0, 39, {"rate 0": 1.0})
    assert not schedules.are_exhausted()
    optimizer.step()
    scheduler.step()
    assert schedules.are_exhausted()
