from __future__ import annotations

from statistics import NormalDist

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import quorate
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.common.sparsifier import count
from quorate.exchange.codecs.gaussian_k import GaussianK
from quorate.exchange.encoding import index_coding, top_k
from tests.exchange.codecs.sparse import AT, are_the_largest, energy
from tests.tiny import randn


def heavy(d: int, seed: int):
    """Return numbers of Student's t distribution with 3 degrees of freedom."""
    return randn(d, seed=seed) / (randn(3, d, seed=seed + 1).square().sum(dim=0) / 3).sqrt()


def laplace(d: int, seed: int):
    return randn(2, d, seed=seed).square().sum(dim=0) * randn(d, seed=seed + 1).sign()


def plain(x, ratio: float, corrections: int = 3):
    """Select by the default rule, but count all entries again; without the limits to few and to many.

    Returns:
        Indices, and the lowest threshold that was tried.
    """
    d, k = len(x), count(ratio, len(x))
    wide = x.double()
    deviation = float(wide.std(correction=0))
    threshold = abs(float(wide.mean())) + deviation * NormalDist().inv_cdf(1 - k / d / 2)
    lowest = threshold
    for _ in range(corrections):
        exceed = int((wide.abs() > threshold).sum())
        if exceed < 2 * k / 3:
            threshold *= 0.5
        elif exceed > 4 * k / 3:
            threshold *= 1.5
        else:
            break
        lowest = min(lowest, threshold)
    return (wide.abs() > threshold).nonzero()[:, 0], lowest


@pytest.mark.integration
@given(
    d=st.integers(1, 20_000),
    seed=st.integers(0, 99),
    ratio=st.sampled_from([0.001, 0.01, 0.1, 0.7]),
    kind=st.sampled_from([lambda d, s: randn(d, seed=s), heavy, laplace, lambda d, s: randn(d, seed=s) ** 9]),
    corrections=st.integers(0, 4),
)
@settings(max_examples=100)
def test_threshold_corrections_equal_a_plain_implementation(d, seed, ratio, kind, corrections):
    x, codec = kind(d, seed).double(), GaussianK(ratio, corrections=corrections)
    (wanted, lowest), got, k = plain(x, ratio, corrections), codec.select(x, AT), count(ratio, d)
    if len(wanted) > codec.at_most(d):
        assert len(got) == codec.at_most(d)
        assert are_the_largest(x, got)
    elif len(wanted) < 2 * k / 3:
        assert len(got) == min(k, int((x.abs() > lowest).sum()))
        assert are_the_largest(x, got)
    else:
        assert torch.equal(got, wanted)


@pytest.mark.parametrize("make", [lambda d, s: randn(d, seed=s), heavy, laplace])
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_the_usual_distributions_give_about_k(make, seed):
    x, codec = make(300_000, seed), GaussianK(0.001)
    assert 2 / 3 <= len(codec.select(x, AT)) / 300 <= 4 / 3
    assert energy(codec, x) > 0.75
    assert codec.bell_shaped_bound(300_000) == pytest.approx(0.999**2)


@pytest.mark.integration
@pytest.mark.parametrize("make", [lambda d, s: randn(d, seed=s), heavy, laplace, lambda d, s: randn(d, seed=s) ** 3])
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_sampled_threshold_selects_about_as_many_as_the_exact_one(make, seed):
    d = 2_000_000
    x, codec = make(d, seed), GaussianK(0.001)
    got, all_of_it = codec.select(x, AT), GaussianK(0.001, sample=d).select(x, AT)
    assert are_the_largest(x, got)
    assert 2 / 3 <= len(got) / 2000 <= 4 / 3
    assert abs(len(got) - len(all_of_it)) <= 0.2 * len(all_of_it)


def test_each_worker_samples_other_entries():
    x, codec = randn(300_000), GaussianK(0.01, sample=1000)
    assert len({len(codec.select(x, StepContext(0, rank, 8, Rand(0)))) for rank in range(8)}) > 4


def test_one_pass_finds_the_candidates_whatever_has_to_be_corrected(monkeypatch):
    passes, above = [], top_k.above
    monkeypatch.setattr(top_k, "above", lambda x, threshold: passes.append(len(x)) or above(x, threshold))
    for power in (1, 3, 9):
        GaussianK(0.001, corrections=8).select(randn(200_000) ** power, AT)
    assert passes == [200_000] * 3


def test_plateau_of_equal_values_still_gives_about_k_entries():
    """As error feedback makes it: a hundredth of the entries, a few of them huge, all others small."""
    d = 100_000
    x = randn(d) * 0.01
    x[:1000] = 1.0
    x[0] = 1.01
    assert len(plain(x, 0.001)[0]) == 0
    assert 2 / 3 * 100 <= len(GaussianK(0.001).select(x, AT)) <= 4 / 3 * 100


@pytest.mark.parametrize("value", [0.0, 1.0, -2.0, float("nan"), float("inf")])
def test_constant_and_hostile_updates_stay_within_the_limit(value):
    codec = GaussianK(0.01)
    assert len(codec.select(torch.full((500,), value), AT)) <= codec.at_most(500) == 6
    assert len(codec.select(torch.empty(0), AT)) == 0


def test_the_choice_does_not_depend_on_the_sign():
    x = randn(10_000) + 0.3
    assert torch.equal(GaussianK(0.01).select(x, AT), GaussianK(0.01).select(-x, AT))


def test_an_entry_whose_square_overflows_is_sent():
    x = randn(64, seed=0)
    x[17] = 1e20
    assert 17 in GaussianK(0.5).select(x, AT)


def select_by_the_authors_rule(x, ratio: float):
    """Return the entries above the last of up to three thresholds, from the signed mean and `torch.std`."""
    k = max(1, int(len(x) * ratio))
    threshold = torch.distributions.Normal(x.mean(), x.std()).icdf(torch.tensor(1 - ratio / 2, dtype=x.dtype))
    for _ in range(3):
        is_above = x.abs() > threshold
        if is_above.sum() < 2 * k / 3:
            threshold = threshold / 2
        elif is_above.sum() > 4 * k / 3:
            threshold = threshold * 3 / 2
    return is_above.nonzero()[:, 0]


@pytest.mark.parametrize("make", [lambda d, s: randn(d, seed=s), heavy, laplace, lambda d, s: randn(d, seed=s) ** 9])
@pytest.mark.parametrize("ratio", [0.001, 0.004, 1 / 64, 0.7])
def test_original_selection_equals_the_authors_rule(make, ratio):
    for seed, (d, shift) in enumerate([(2, 0), (150, 0), (1999, 0.5), (1999, -0.5), (1999, -50), (20_000, 0)]):
        x = make(d, seed).double() + shift
        assert torch.equal(GaussianK(ratio, original=True).select(x, AT), select_by_the_authors_rule(x, ratio))


def test_original_selection_may_send_many_times_k_or_nothing():
    codec = GaussianK(0.001, original=True)
    uniform = torch.linspace(-1, 1, 100_000)
    # The first threshold, 3.29 / sqrt(3), is above all entries. Half of it selects 5 %, and 1.5 times that none.
    assert len(codec.select(uniform, AT)) == 0
    halved_once = GaussianK(0.001, corrections=2, original=True).select(uniform, AT)
    assert len(halved_once) / 100_000 == pytest.approx(1 - 3.2905 / 3**0.5 / 2, abs=1e-4)


def test_original_selection_sends_an_entry_whose_square_overflows():
    x = randn(64, seed=0)
    x[17] = 1e20
    assert 17 in GaussianK(0.1, original=True).select(x, AT)


def test_original_selection_refuses_a_sample_size():
    with pytest.raises(RecipeError, match="reads all entries"):
        GaussianK(sample=100, original=True)


@pytest.mark.integration
def test_unlimited_messages_are_counted_and_give_one_model_on_both_engines(tmp_path, monkeypatch):
    lengths = {}
    select = GaussianK.select

    def select_and_count(codec, x, at):
        chosen = select(codec, x, at)
        lengths[at.step, at.rank] = len(chosen)
        return chosen

    monkeypatch.setattr(GaussianK, "select", select_and_count)
    feedback = {"name": "error_feedback", "warm_up": 4, "warm_up_ratios": [1 / 64, 0.004]}
    settings = {"codec": [feedback, {"name": "gaussian_k", "original": True}], "steps": 60}
    simulated = quorate.run("compressed/top_k", simulate=2, out=tmp_path / "simulated", **settings)
    d = simulated.facts["parameters"]
    after_warm_up = [length for (step, _), length in lengths.items() if step >= 4]
    assert min(after_warm_up) == 0
    assert max(after_warm_up) > 2 * 0.001 * d
    payload = sum(4 * length + index_coding.size(length, d) for length in lengths.values())
    assert payload <= simulated.result["bytes"] <= payload + 32 * len(lengths)  # a header holds the lengths

    real = quorate.run("compressed/top_k", workers=2, out=tmp_path / "real", **settings)
    assert real.result["parameters_sha256"] == simulated.result["parameters_sha256"]
    assert real.result["bytes"] == simulated.result["bytes"]
