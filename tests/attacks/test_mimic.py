from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.attacks.common import statistics
from quorate.attacks.mimic import Mimic
from quorate.core.errors import RecipeError
from tests.attacks.lab import one
from tests.tiny import randn


def slow_choice(known):
    """The row by the covariance's first eigenvector, the textbook way."""
    centred = known - known.mean(dim=0)
    direction = torch.linalg.eigh(centred.T @ centred).eigenvectors[:, -1]
    return int((centred @ direction).abs().argmax())


@pytest.mark.integration
@given(
    n=st.integers(5, 12),
    d=st.integers(2, 8),
    seed=st.integers(0, 10**6),
    size=st.sampled_from([2.0**-70, 1.0, 2.0**70]),
)
@settings(deadline=None)
def test_copies_the_update_furthest_along_the_first_principal_direction(n, d, seed, size):
    known = randn(n - 2, d, seed=seed, dtype=torch.float64) + 30
    assert torch.equal(Mimic().forge(one(n, 2, d, known=size * known)), size * known[slow_choice(known)])


def test_of_two_equally_distant_updates_the_first_is_copied():
    view = one(4, 2)
    assert torch.equal(Mimic().forge(view), view.known[0])


def test_squares_that_overflow_in_float32_do_not_change_the_choice():
    known = torch.zeros(5, 3)
    known[3] = 3e38
    assert torch.equal(Mimic().forge(one(known=known, own=known[0])), known[3])


def test_blocks_do_not_change_the_choice(monkeypatch):
    view = one(20, 5, 100)
    chosen = Mimic().forge(view)
    monkeypatch.setattr(statistics, "IN_CACHE", 40)
    assert torch.equal(Mimic().forge(view), chosen)


@pytest.mark.parametrize(("rank", "row"), [(0, 0), (4, 4), (5, 0), (6, 0), (9, 2)])
def test_a_rank_is_copied_or_the_next_honest_one(rank, row):
    view = one(7, 2)  # ranks 5 and 6 are Byzantine
    assert torch.equal(Mimic(rank).forge(view), view.known[row])


@pytest.mark.parametrize(("rank", "row"), [(6, 1), (5, 0), (2, 0)])
def test_colluders_that_know_only_their_own_updates_copy_one_of_them(rank, row):
    view = one(7, 2, m=2)
    assert torch.equal(Mimic(rank).forge(view), view.known[row])


def test_refuses_negative_ranks():
    with pytest.raises(RecipeError, match=r"^mimic needs a rank of at least 0, got -1\nhint: rank = 0$"):
        Mimic(-1)
