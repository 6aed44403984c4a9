from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from quorate.core.errors import RecipeError
from quorate.tasks.tensor_parallel import (
    Divisible,
    Share,
    keep,
    keep_inputs,
    keep_outputs,
    require_summands,
    shard_entries,
)
from tests.tasks.tensor_parallel.shares import shares_of

WEIGHTS = st.lists(st.floats(0.1, 10), min_size=1, max_size=5).map(tuple)


@settings(max_examples=30, deadline=None)
@given(count=st.integers(1, 200), weights=WEIGHTS)
def test_shares_are_disjoint_cover_everything_and_follow_the_weights(count, weights):
    shares = [Share(rank, weights).of(count) for rank in range(len(weights))]
    assert [each for share in shares for each in share] == list(range(count))
    assert all(abs(len(mine) - count * own / sum(weights)) <= 1 for mine, own in zip(shares, weights, strict=True))


def test_a_parameter_knows_which_entries_it_has():
    whole = nn.Parameter(torch.arange(12.0).view(3, 4), requires_grad=False)
    kept = keep(whole, 1, range(1), range(2, 4))
    assert kept.tolist() == [[0, 2, 3], [4, 6, 7], [8, 10, 11]]
    assert shard_entries(kept) == (1, ((0, 1), (2, 4)), 4)
    assert shard_entries(whole) is None
    assert not kept.requires_grad


class FeedForward(nn.Module):
    """The example of the documentation."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm, self.residual = nn.LayerNorm(width), True
        self.hidden, self.output = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x):
        found = self.output(nn.functional.gelu(self.hidden(self.norm(x))))
        return x + found if self.residual else found

    def keep_share(self, share):
        mine = share.of(self.hidden.out_features)
        keep_outputs(self.hidden, mine)
        keep_inputs(self.output, share, mine)
        self.residual = share.is_first


def test_the_outputs_of_all_shares_of_a_unit_add_up():
    def make(share):
        unit = FeedForward(6)
        unit.keep_share(share)
        return unit

    torch.manual_seed(0)
    whole, x = FeedForward(6), torch.randn(4, 6)
    assert isinstance(whole, Divisible)
    assert not isinstance(whole.hidden, Divisible)
    torch.testing.assert_close(sum(unit(x) for unit in shares_of(make)), whole(x), atol=1e-6, rtol=1e-5)


def test_a_unit_that_adds_its_input_several_times_is_found_out():
    class Careless(FeedForward):
        def keep_share(self, share):
            super().keep_share(share)
            self.residual = True

    require_summands(FeedForward(6), torch.randn(4, 6))
    with pytest.raises(RecipeError, match="the shares of `Careless` do not add up to its output"):
        require_summands(Careless(6), torch.randn(4, 6))
