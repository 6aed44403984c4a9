from __future__ import annotations

import pytest
import torch

from quorate.engines.simulator.simulator import Simulator
from quorate.programs._auto.drift import Drift, DriftMonitor, Limits
from quorate.programs._auto.ways import Way

D, WORKERS = 1000, 3


def measure(feed):
    async def program(node):
        monitor = DriftMonitor(torch.zeros(D), 0, {})
        feed(monitor, torch.Generator().manual_seed(node.rank))
        return (await monitor.measure(node, 1 / WORKERS, 0.0))[0]

    return Simulator(WORKERS).run(program)[0]


@pytest.mark.parametrize(("dissimilarity", "period"), [(0.0, 1), (1.0, 1), (0.25, 4), (9.0, 1)])
def test_the_systematic_share_is_that_of_the_dissimilarity_in_the_variance_of_a_period(dissimilarity, period):
    def feed(monitor, generator):
        own = 2.0 + dissimilarity**0.5 * torch.randn(D, generator=generator)
        for step in range(8 * period):
            monitor.add_gradient(own + torch.randn(D, generator=generator), step, period)

    expected = period * dissimilarity / (period * dissimilarity + 1)
    assert measure(feed).systematic == pytest.approx(expected, abs=0.08)


def test_the_growth_compares_gradients_before_and_after_an_average_and_ignores_an_overflow():
    def feed(monitor, generator):
        for step in range(16):
            size = torch.inf if step == 5 else (1.0, 1.0, 1.0, 2.0)[step % 4]
            monitor.add_gradient(size * torch.randn(D, generator=generator), step, 4)

    assert measure(feed).growth == pytest.approx(4.0, rel=0.2)


def test_lag_estimates_the_delay_of_aggregated_gradients():
    def feed(monitor, _):
        same = torch.Generator().manual_seed(0)
        for step in range(12):
            gradient = torch.randn(D, generator=same)
            monitor.add_gradient(gradient, step, 1)
            monitor.add_aggregate(gradient * (step >= 5), 1 / WORKERS)

    assert measure(feed).lag == pytest.approx(5.0, rel=0.3)


def test_compression_that_lags_is_given_up_and_not_tried_again_at_once():
    limits = Limits(compression=2).adapt_to_drift(Drift(0.9, lag=10.0), Way(codec="power_sgd 4"), 100, False)
    assert limits.compression == 1
    assert limits.adapt_to_drift(Drift(0.9, lag=0.1), Way(codec="power_sgd 16"), 120, False).compression == 1
    assert limits.adapt_to_drift(Drift(0.9, lag=0.1), Way(codec="power_sgd 16"), 400, False).compression == 2


def test_gradient_growth_estimate_is_reset_when_the_period_shortens():
    limits = Limits(period=8, growth=1.1).adapt_to_drift(Drift(growth=6.0), Way(period=8, overlap=2), 48, mixed=True)
    assert limits.period == 4
    assert limits.adapt_to_drift(Drift(growth=1.1), Way(period=4, overlap=2), 64, mixed=True).period == 4
    assert limits.adapt_to_drift(Drift(growth=7.0), Way(period=4, overlap=2), 64, mixed=True).period == 1
