from __future__ import annotations

import math

import pytest
import torch
from torch.nn import functional

from quorate.tasks.tensor_parallel.attention import attention_of_heads


@pytest.mark.parametrize("dropout", [0.0, 0.4])
@pytest.mark.parametrize("is_causal", [False, True])
def test_the_heads_of_all_workers_give_the_output_of_the_whole_attention(dropout, is_causal):
    torch.manual_seed(0)
    query, key, value = torch.randn(3, 2, 6, 5, 4)
    mask = torch.full((5, 5), -math.inf).triu(1) if is_causal else None
    torch.manual_seed(1)
    expected = functional.scaled_dot_product_attention(query, key, value, mask, dropout)
    for mine in (range(3), range(3, 4), range(4, 6)):
        torch.manual_seed(1)
        found = attention_of_heads(query[:, mine], key[:, mine], value[:, mine], mask, dropout, 6, mine)
        torch.testing.assert_close(found, expected[:, mine])
