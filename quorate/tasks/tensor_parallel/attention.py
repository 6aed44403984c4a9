"""Attention divided by heads: a worker computes some of them, and the sum of all outputs is that of the whole layer."""

from __future__ import annotations

from torch import Tensor
from torch.nn import functional

from quorate.tasks.tensor_parallel.layers import draw_dropout_mask


def attention_of_heads(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, dropout: float, heads: int, mine: range
) -> Tensor:
    """Compute attention for a subset of heads, (n, heads, length, width), with the dropout mask of the whole layer.

    Args:
        mask: an additive mask for the attention scores.
        dropout: the dropout probability of the attention weights.
        heads: number of heads of the whole layer.
        mine: the indices of the heads that are given.
    """
    if not dropout:
        return functional.scaled_dot_product_attention(query, key, value, attn_mask=mask)
    scores = query @ key.transpose(-2, -1) / query.shape[-1] ** 0.5
    weights = (scores if mask is None else scores + mask).softmax(dim=-1)
    kept = draw_dropout_mask(dropout, (len(weights), heads, *weights.shape[-2:]), weights)
    found: Tensor = weights * kept[:, mine.start : mine.stop] @ value
    return found
