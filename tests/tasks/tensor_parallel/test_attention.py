from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.tasks.tensor_parallel import Share
from quorate.tasks.tensor_parallel.attention import HeadsOfAttention
from tests.tasks.tensor_parallel.shares import shares_of

CAUSAL = torch.ones(5, 5, dtype=torch.bool).triu(1)
PADDING = torch.tensor([[False] * 5, [False] * 3 + [True] * 2])


@pytest.mark.parametrize("dropout", [0.0, 0.3])
@pytest.mark.parametrize(
    ("shape", "options", "masks"),
    [
        ((2, 5, 12), {"batch_first": True}, {}),
        ((5, 2, 12), {"bias": False}, {"attn_mask": CAUSAL}),
        ((2, 5, 12), {"batch_first": True}, {"attn_mask": torch.randn(12, 5, 5), "key_padding_mask": PADDING.float()}),
        ((2, 5, 12), {"batch_first": True}, {"key_padding_mask": PADDING}),
        ((5, 12), {}, {"attn_mask": CAUSAL, "is_causal": True}),
    ],
)
def test_the_heads_of_all_workers_give_the_output_of_the_whole_attention(shape, options, masks, dropout):
    def make(share=None):
        torch.manual_seed(0)
        whole = nn.MultiheadAttention(12, 6, dropout=dropout, **options)
        return whole if share is None else HeadsOfAttention(whole, share)

    def output(unit):
        torch.manual_seed(1)
        return unit(x, x, x, need_weights=False, **masks)[0]

    x = torch.randn(shape)
    found = sum(output(unit) for unit in shares_of(make))
    torch.testing.assert_close(found, output(make()), atol=1e-6, rtol=1e-5)


def test_attention_to_added_keys_is_refused():
    with pytest.raises(RecipeError, match="divided by heads only if queries, keys and values have one width"):
        HeadsOfAttention(nn.MultiheadAttention(8, 2, add_zero_attn=True), Share(0, (1, 1)))
