from __future__ import annotations

import math
import random
import sys

import pytest
import torch

from quorate.loops.parties.tallies import MOST_ROWS, add_tallies, decode, encode, make_tally
from quorate.programs.rounds.messages import InvalidMessage


def pool(parts, needs_all=False):
    words = torch.stack([encode(rows, [make_tally(rows, value)], needs_all) for rows, value in parts])
    rows, (mean,) = decode(words.sum(0).to(torch.int32), len(parts), needs_all)  # as masks wrap around
    assert rows == sum(each for each, _ in parts)
    return mean


@pytest.mark.parametrize("scale", [1e-300, 1e-9, 1.0, 2e9, 1e300])
def test_a_mean_of_any_size_is_that_of_the_joined_rows(scale):
    draws = random.Random(0)
    parts = [(draws.randint(1, 50), draws.uniform(-1, 2) * scale) for _ in range(9)]
    joined = torch.cat([torch.full((rows,), value, dtype=torch.float64) for rows, value in parts])
    assert pool(parts).value == pytest.approx(joined.mean().item(), rel=1e-14, abs=0)
    assert add_tallies([(rows, {"x": value}) for rows, value in parts])["x"].compute_mean() == pool(parts)


@pytest.mark.parametrize("value", [sys.float_info.max, -sys.float_info.max, math.ulp(0.0)])
def test_the_words_hold_extreme_values_of_a_thousand_parties(value):
    assert pool([(MOST_ROWS - 1, value)] * 1000).value == value


def test_a_party_without_a_value_is_left_out_or_hides_the_sum():
    parts = [(10, 1.0), (30, 2.0), (60, math.nan)]
    assert pool(parts)[:3] == (1.75, 40, 2)
    assert pool(parts, needs_all=True)[:3] == (None, 0, 2)


def test_words_that_no_party_could_have_sent_are_refused():
    words = encode(1, [make_tally(1, 1.0)], needs_all=False)
    words[-1] = 1 << 20
    with pytest.raises(InvalidMessage, match="no mean of finite numbers"):
        decode(words, 1, needs_all=False)
