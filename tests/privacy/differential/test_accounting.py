import pytest

from quorate.privacy.differential.accounting import (
    Release,
    epsilon,
    largest_epsilon,
    noise_for,
    possible_repetitions,
)

accounting = pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")
from dp_accounting import pld, rdp  # noqa: E402

DELTA = 1e-5


def poisson(rate, noise, count):
    """Return what `dp-accounting` says of Poisson sampling, by its own accountant."""
    accountant = pld.PLDAccountant()
    accountant.compose(accounting.PoissonSampledDpEvent(rate, accounting.GaussianDpEvent(noise)), count)
    return accountant.get_epsilon(DELTA)


def fixed(drawn, among, noise, count):
    """Return the same of a fixed cohort; a replaced client moves the sum by two clipping norms."""
    accountant = rdp.RdpAccountant(neighboring_relation=accounting.NeighboringRelation.REPLACE_ONE)
    event = accounting.SampledWithoutReplacementDpEvent(among, drawn, accounting.GaussianDpEvent(noise / 2))
    accountant.compose(event, count)
    return accountant.get_epsilon(DELTA)


def plain(noise, count):
    accountant = pld.PLDAccountant()
    accountant.compose(accounting.GaussianDpEvent(noise), count)
    return accountant.get_epsilon(DELTA)


@pytest.mark.promise
@pytest.mark.parametrize(
    ("release", "count", "expected"),
    [
        (Release(1.0, "poisson", 10, 100), 20, lambda: poisson(0.1, 1.0, 20)),
        (Release(2.0, "poisson", 10, 1000), 500, lambda: poisson(0.01, 2.0, 500)),
        (Release(1.1, "poisson", 256, 60000), 3515, lambda: poisson(256 / 60000, 1.1, 3515)),
        (Release(4.0, "poisson", 50, 100), 10, lambda: poisson(0.5, 4.0, 10)),
        (Release(2.0, "fixed", 10, 100), 20, lambda: fixed(10, 100, 2.0, 20)),
        (Release(4.0, "fixed", 20, 1000), 100, lambda: fixed(20, 1000, 4.0, 100)),
        (Release(8.0, "fixed", 10, 50), 40, lambda: fixed(10, 50, 8.0, 40)),
        (Release(5.0), 1, lambda: plain(5.0, 1)),
        (Release(5.0), 20, lambda: plain(5.0, 20)),
        (Release(10.0, "fixed", 30, 30), 7, lambda: plain(10.0, 7)),
    ],
)
def test_epsilon_is_that_of_dp_accounting(release, count, expected):
    assert epsilon({release: count}, DELTA) == pytest.approx(expected(), abs=1e-3)


@pytest.mark.integration
def test_an_example_of_the_literature_has_its_epsilon():
    """MNIST with noise 1.1, batches of 256 and 15 epochs."""
    assert epsilon({Release(1.1, "poisson", 256, 60000): 15 * 60000 // 256}, DELTA) == pytest.approx(1.133, abs=1e-3)


@pytest.mark.slow
def test_different_releases_compose():
    accountant = pld.PLDAccountant()
    accountant.compose(accounting.PoissonSampledDpEvent(0.1, accounting.GaussianDpEvent(2.0)), 10)
    accountant.compose(accounting.GaussianDpEvent(4.0), 3)
    found = epsilon({Release(2.0, "poisson", 10, 100): 10, Release(4.0): 3}, DELTA)
    assert found == pytest.approx(accountant.get_epsilon(DELTA), abs=1e-3)


@pytest.mark.slow
def test_composing_poisson_and_fixed_cohorts_raises_epsilon():
    a, b = Release(3.0, "poisson", 10, 100), Release(3.0, "fixed", 10, 100)
    assert epsilon({a: 5, b: 5}, DELTA) > max(epsilon({a: 5}, DELTA), epsilon({b: 5}, DELTA))


def test_epsilon_is_infinite_without_noise_and_zero_without_releases():
    assert epsilon({Release(0.0): 1}, DELTA) == float("inf")
    assert epsilon({Release(0.0, "poisson", 1, 10): 1}, DELTA) == float("inf")
    assert epsilon({}, DELTA) == epsilon({Release(0.0): 0}, DELTA) == 0


@pytest.mark.integration
def test_the_largest_epsilon_of_clients_names_its_client():
    a, b = Release(2.0, "poisson", 10, 100), Release(1.0)
    spent = {"few": {a: 3}, "many": {a: 9}, "also": {a: 9, b: 0.01}}
    assert largest_epsilon(spent, DELTA) == (epsilon(spent["also"], DELTA), "also")


@pytest.mark.parametrize("most", [3, 100])
def test_repetitions_stop_at_the_limit(most):
    release = Release(4.0)
    count = possible_repetitions({release: 1}, {release: 1}, most, DELTA, 3.0)
    assert epsilon({release: 1 + count}, DELTA) <= 3.0
    assert count == most or epsilon({release: 2 + count}, DELTA) > 3.0


@pytest.mark.slow
@pytest.mark.parametrize("target", [0.5, 8.0])
def test_the_noise_for_an_epsilon_is_the_smallest(target):
    release = Release(1.0, "poisson", 1, 100)
    noise = noise_for(target, release, 50, DELTA)
    less = release._replace(noise_multiplier=noise / 1.02)
    assert epsilon({release._replace(noise_multiplier=noise): 50}, DELTA) <= target < epsilon({less: 50}, DELTA)


@pytest.mark.integration
def test_little_noise_is_accounted_for_at_once():
    """Sampling can't make epsilon larger than it is for a client who takes part in all rounds."""
    sampled, always = ({Release(0.01, how, 20, 100): 30} for how in ("poisson", "none"))
    assert 1000 < epsilon(sampled, DELTA) < epsilon(always, DELTA)


@pytest.mark.slow
def test_the_largest_epsilon_is_found_among_any_number_of_clients():
    """One release with little noise costs most, but comes last by the order that holds for many releases."""
    spent = {f"steady {count}": {Release(4.0, "poisson", 1, 10): count} for count in range(40, 44)}
    spent["once"] = {Release(0.7, "poisson", 1, 10): 1}
    assert largest_epsilon(spent, DELTA) == (pytest.approx(poisson(0.1, 0.7, 1), abs=1e-3), "once")


@pytest.mark.integration
def test_fractional_release_count_is_rounded_up():
    release = Release(4.0, "poisson", 10, 100)
    assert epsilon({release: 2.5}, DELTA) == epsilon({release: 3}, DELTA)


def test_next_to_no_noise_has_a_huge_epsilon():
    assert epsilon({Release(1e-6, "poisson", 1, 10): 2}, DELTA) > 1e11
