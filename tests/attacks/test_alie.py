from __future__ import annotations

from statistics import NormalDist, mean, stdev

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks.alie import Alie, z_max
from quorate.attacks.common import statistics
from quorate.core.errors import RecipeError
from tests.attacks.lab import one


@pytest.mark.integration
@given(n=st.integers(5, 20), d=st.integers(1, 6), z=st.floats(-3, 3), seed=st.integers(0, 999))
@settings(deadline=None)
def test_agrees_with_the_definition(n, d, z, seed):
    view = one(n, 2, d, seed=seed)
    slow = [mean(column) - z * stdev(column) for column in view.known.T.tolist()]
    assert Alie(z).forge(view).tolist() == pytest.approx(slow, abs=1e-12)


def test_the_moments_do_not_depend_on_blocks(monkeypatch):
    view = one(d=37)
    whole = Alie(1.5).forge(view)
    monkeypatch.setattr(statistics, "IN_CACHE", 11)
    torch.testing.assert_close(Alie(1.5).forge(view), whole)


@pytest.mark.parametrize(
    ("n", "f", "share"), [(50, 12, 24 / 38), (50, 24, 24 / 26), (45, 10, 22 / 35), (25, 11, 12 / 14)]
)
def test_z_is_that_of_the_source(n, f, share):
    assert z_max(n, f) == pytest.approx(NormalDist().inv_cdf(share))
    view = one(n, f)
    assert torch.equal(Alie().forge(view), Alie(z_max(n, f)).forge(view))


@given(n=st.integers(2, 60).flatmap(lambda n: st.tuples(st.just(n), st.integers(1, n - 1))))
def test_z_grows_with_f_and_is_finite(n):
    n, f = n
    assert 0 <= z_max(n, f) < 4
    assert f == 1 or z_max(n, f - 1) <= z_max(n, f) or f > n // 2


def test_n_is_the_number_of_aggregated_updates_not_of_all_workers():
    view = one(100, 10, known=torch.randn(15, 5, generator=torch.Generator().manual_seed(0)), total=25)
    torch.testing.assert_close(Alie().forge(view), Alie(z_max(25, 10)).forge(view))
    assert z_max(25, 10) != z_max(100, 10)


def test_too_few_byzantine_workers_send_the_honest_mean():
    view = one(8, 1)
    torch.testing.assert_close(Alie().forge(view), view.known.mean(dim=0))


def test_is_closer_to_the_mean_than_any_honest_update():
    view = one(45, 10, 1000)
    honest = view.known.mean(dim=0)
    assert float((Alie(0.9).forge(view) - honest).norm()) < float((view.known - honest).norm(dim=1).min())


@pytest.mark.parametrize("z", [float("inf"), float("nan")])
def test_refuses_a_z_that_is_not_finite(z):
    with pytest.raises(RecipeError, match=r"^alie needs a finite z, got .*\nhint: z = 1.5$"):
        Alie(z)
