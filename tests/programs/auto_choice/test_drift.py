from __future__ import annotations

import pytest
import torch

from quorate.engines.simulator.simulator import Simulator
from quorate.programs.auto_choice.drift import Drift, DriftMonitor, Limits
from quorate.programs.auto_choice.ways import DIFFERENT_DATA, UNSTABLE_STEPS, Way
from tests.tiny import randn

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


def measure_updates(changes, period, weights=(0.5, 0.3, 0.2)):
    """Return the skew of changes (workers, periods, d) at a momentum of 0.9. Short vectors are their own sketches."""

    async def program(node):
        parameters = torch.ones(changes.shape[2])
        monitor = DriftMonitor(parameters, 0, {})
        for number, change in enumerate(changes[node.rank], 1):
            monitor.begin_update(parameters)
            monitor.end_update(parameters.add_(change), number * period - 1, period)
        drift, seconds = await monitor.measure_updates(node, weights[node.rank], 10 / weights[node.rank], period, 0.9)
        assert seconds == pytest.approx(10 * node.size)
        assert not any(each.any() for each in monitor.state().values())
        return drift.systematic

    return Simulator(len(weights)).run(program)[0]


@pytest.mark.parametrize(
    ("period", "periods", "earlier", "later"),
    [(4, 8, [0, 1], [6, 7]), (4, 5, [0], [4]), (8, 10, [2, 3, 4, 5], [5, 6, 7, 8]), (32, 4, [0, 1], [2, 3])],
)
def test_the_skew_is_the_correlation_of_deviations_24_steps_apart_beyond_momentum(period, periods, earlier, later):
    changes = 1 + randn(3, 1, 20) + randn(3, periods, 20, seed=1)
    weights = torch.tensor([[0.5], [0.3], [0.2]])
    deviations = []
    for chosen in (earlier, later):
        directions = torch.nn.functional.normalize(changes[:, chosen].flatten(1))
        deviations.append((weights.sqrt() * (directions - (weights * directions).sum(0))).flatten())
    correlation = torch.cosine_similarity(*deviations, dim=0).item()
    remembered = 0.9 ** ((later[0] - earlier[0] - 0.5) * period)
    assert measure_updates(changes, period) == pytest.approx((correlation - remembered) / (1 - remembered), rel=1e-4)


def test_too_few_periods_give_no_verdict():
    assert measure_updates(randn(3, 4, 2), 4) is None
    assert measure_updates(randn(3, 2, 2), 32) is None


def test_a_lasting_difference_counts_from_a_fifth_of_the_steps_squared_length():
    for cosine, skew in ((1.0, 0), (0.81, 0), (0.79, 1)):
        changes = torch.tensor([[1, 0], [cosine, (1 - cosine**2) ** 0.5]])[:, None].expand(2, 3, 2)
        assert measure_updates(changes, 16, (0.75, 0.25)) == pytest.approx(skew, abs=1e-4)


def test_only_clear_evidence_of_different_data_is_a_skew_which_then_needs_no_new_proof():
    assert Limits(period_reason=UNSTABLE_STEPS, period_evidence=3.0).skew == 0
    assert Limits(period_reason=DIFFERENT_DATA, period_evidence=0.2).skew == 0
    known = Limits(period_reason=DIFFERENT_DATA, period_evidence=0.3)
    assert known.weigh_skew(Drift(0.25), 2) == (Drift(0.25), known)
    assert Limits().weigh_skew(Drift(0.2), 2) == (Drift(0.0), Limits())
    suspicious = Limits(suspicion=0.75, suspected=1.0)
    assert suspicious.weigh_skew(Drift(), 2) == (Drift(), suspicious)
    assert suspicious.weigh_skew(Drift(0.5), 2) == (Drift(0.625), Limits())
