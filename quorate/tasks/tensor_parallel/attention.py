"""Attention divided by heads: a worker computes some of them, and the sum of all outputs is that of the whole layer."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks.tensor_parallel import Share, keep, keep_inputs
from quorate.tasks.tensor_parallel.layers import draw_dropout_mask


class HeadsOfAttention(nn.Module):
    """One worker's heads of an `nn.MultiheadAttention`, with the same call signature; it returns no attention weights.

    Raises:
        RecipeError: if keys or values have another width, or biases or zeros are added to them.
    """

    def __init__(self, whole: nn.MultiheadAttention, share: Share) -> None:
        """Keep the slices of the input and output projections that belong to this worker's heads."""
        super().__init__()
        if whole.in_proj_weight is None or whole.bias_k is not None or whole.add_zero_attn:
            raise RecipeError(
                "attention is divided by heads only if queries, keys and values have one width, without `add_bias_kv`"
                " and `add_zero_attn`",
                "nn.MultiheadAttention(64, 4, batch_first=True)",
            )
        self.heads, self.mine, self.width = whole.num_heads, share.of(whole.num_heads), whole.head_dim
        self.dropout, self.batch_first = whole.dropout, whole.batch_first
        inner = range(self.mine.start * self.width, self.mine.stop * self.width)
        rows = [
            range(start + inner.start, start + inner.stop) for start in range(0, 3 * whole.embed_dim, whole.embed_dim)
        ]
        self.in_proj_weight = keep(whole.in_proj_weight, 0, *rows)
        self.in_proj_bias = None if whole.in_proj_bias is None else keep(whole.in_proj_bias, 0, *rows)
        self.out_proj = whole.out_proj
        keep_inputs(self.out_proj, share, inner)

    def forward(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        key_padding_mask: Tensor | None = None,
        need_weights: bool = False,
        attn_mask: Tensor | None = None,
        average_attn_weights: bool = True,
        is_causal: bool = False,
    ) -> tuple[Tensor, None]:
        """Return this worker's part of the output, and None; see `nn.MultiheadAttention.forward` for the arguments."""
        given, batched = (query, key, value), query.dim() == 3
        if not batched:
            given = query.unsqueeze(0), key.unsqueeze(0), value.unsqueeze(0)
        elif not self.batch_first:
            given = query.transpose(0, 1), key.transpose(0, 1), value.transpose(0, 1)
        weights = self.in_proj_weight.chunk(3)
        biases = (None,) * 3 if self.in_proj_bias is None else self.in_proj_bias.chunk(3)
        q, k, v = (
            functional.linear(x, weight, bias).unflatten(-1, (-1, self.width)).transpose(1, 2)
            for x, weight, bias in zip(given, weights, biases, strict=True)
        )  # (n, heads, length, width)
        mask = self._combine_masks(key_padding_mask, attn_mask, q)
        found = attention_of_heads(q, k, v, mask, self.dropout if self.training else 0.0, self.heads, self.mine)
        output = self.out_proj(found.transpose(1, 2).flatten(-2))
        if not batched:
            return output.squeeze(0), None
        return output if self.batch_first else output.transpose(0, 1), None

    def _combine_masks(self, padding: Tensor | None, mask: Tensor | None, like: Tensor) -> Tensor | None:
        """Merge padding and attention masks into an additive mask for this worker's heads.

        The result has the shape (n or 1, heads or 1, length, length).
        """
        found = None
        if mask is not None:
            found = _to_additive_mask(mask, like)
            if mask.dim() == 3:  # one for each head
                found = found.unflatten(0, (-1, self.heads))[:, self.mine.start : self.mine.stop]
            else:
                found = found[None, None]
        if padding is not None:
            hidden = _to_additive_mask(padding, like).reshape(-1, 1, 1, padding.shape[-1])
            found = hidden if found is None else found + hidden
        return found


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


def _to_additive_mask(mask: Tensor, like: Tensor) -> Tensor:
    """Convert a mask to additive form in the dtype of `like`; True in a boolean mask becomes -inf."""
    if mask.dtype != torch.bool:
        return mask.to(like.dtype)
    return torch.zeros_like(mask, dtype=like.dtype).masked_fill_(mask, float("-inf"))
