from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.privacy.private_prediction import comparisons
from quorate.privacy.private_prediction.comparisons import RANGE, unpack_bits
from tests.privacy.private_prediction.servers import Servers, numbers


def evaluated(x, deal, evaluate, seed=0):
    """Return both servers' results for numbers x that are masked; `evaluate` gets holder, masked x and the share."""
    masks = []

    def with_mask(dealer):
        masks.append(dealer.mask(x.shape))
        deal(dealer, masks[0])

    servers = Servers(with_mask, seed)
    results = servers.run(lambda holder: evaluate(holder, x + masks[0], holder.mask(x.shape)))
    return results, servers


@pytest.mark.integration
@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(-RANGE, RANGE - 1), min_size=1, max_size=20), st.integers(0, 1000))
def test_signs_are_exact_in_the_whole_range(values, seed):
    x = torch.tensor([*values, 0, -1, 1, -RANGE, RANGE - 1])
    x = torch.nn.functional.pad(x, (0, -len(x) % 8))
    results, servers = evaluated(
        x, comparisons.deal_negative, lambda holder, masked, _: comparisons.negative(holder, masked), seed
    )
    assert torch.equal(unpack_bits(results[0] ^ results[1]) == 1, x < 0)
    assert len(servers.received[0]) == 1


@pytest.mark.integration
@settings(max_examples=20, deadline=None)
@given(st.integers(2, 12), st.sampled_from([1, 2, 1000, RANGE // 2]), st.integers(0, 1000))
def test_the_largest_is_chosen_and_of_equal_ones_the_first(count, largest, seed):
    x = numbers(count, 16, largest=largest, seed=seed)

    def deal(dealer, masks):
        comparisons.deal_largest(dealer, masks)
        comparisons.deal_selected(dealer, masks)

    def evaluate(holder, masked, share):
        chosen = yield from comparisons.largest(holder, masked)
        return chosen, (yield from comparisons.sum_selected(holder, masked, share, chosen))

    ((first, one), (second, other)), _ = evaluated(x, deal, evaluate, seed)
    bits = unpack_bits(first ^ second)
    expected = (x == x.max(0).values).to(torch.int64)
    expected *= expected.cumsum(0) == 1
    assert torch.equal(bits, expected)
    assert torch.equal(one + other, x.max(0).values)


def test_ten_candidates_take_three_rounds():
    x = numbers(10, 8, largest=100)
    _, servers = evaluated(x, comparisons.deal_largest, lambda holder, masked, _: comparisons.largest(holder, masked))
    assert len(servers.received[0]) == 3
