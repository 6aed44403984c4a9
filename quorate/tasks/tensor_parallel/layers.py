"""Shards of single layers: each computes part of the output, and outputs zeros where another worker computes it."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.tasks.tensor_parallel import Share, keep


class OutputsOfLinear(nn.Module):
    """A linear layer's shard that computes some output features, and zeros for the rest.

    It is used, for example, to divide a head by class.
    """

    def __init__(self, layer: nn.Linear, share: Share) -> None:
        """Keep the weights and biases of this worker's share of the layer's output features."""
        super().__init__()
        mine, self.outputs = share.of(layer.out_features), layer.out_features
        self.start, self.stop = mine.start, mine.stop
        self.weight = keep(layer.weight, 0, mine)
        self.bias = None if layer.bias is None else keep(layer.bias, 0, mine)

    def forward(self, x: Tensor) -> Tensor:
        """Return the full-width output (..., outputs), with zeros outside this worker's shard."""
        return functional.pad(functional.linear(x, self.weight, self.bias), (self.start, self.outputs - self.stop))


class RowsOfEmbedding(nn.Module):
    """An embedding's shard that holds some rows, and returns zeros for all other indices."""

    def __init__(self, layer: nn.Embedding, share: Share) -> None:
        """Keep this worker's share of the rows of the embedding table."""
        super().__init__()
        mine = share.of(layer.num_embeddings)
        self.start, self.stop, self.padding = mine.start, mine.stop, layer.padding_idx
        self.weight = keep(layer.weight, 0, mine)

    def forward(self, x: Tensor) -> Tensor:
        """Return the vectors (..., width) of the indices in this shard, and zeros for the others."""
        inside = (x >= self.start) & (x < self.stop)
        own = self.padding is not None and self.start <= self.padding < self.stop
        padding = self.padding - self.start if own and self.padding is not None else None
        found = functional.embedding(torch.where(inside, x - self.start, 0), self.weight, padding)
        return found * inside.unsqueeze(-1)


class DropoutOfShare(nn.Module):
    """Dropout on a shard of the last dimension, using the full layer's random mask so that results match one worker's.

    Args:
        width: size of the whole last dimension.
        mine: the indices in that dimension that this worker holds.
    """

    def __init__(self, dropout: nn.Dropout, width: int, mine: range) -> None:
        """Set up dropout for the features `mine` of a layer that has `width` features in total."""
        super().__init__()
        self.p, self.width, self.mine = dropout.p, width, mine

    def forward(self, x: Tensor) -> Tensor:
        """Apply this worker's slice of the full dropout mask to x (..., shard width)."""
        if not self.training or not self.p:
            return x
        return x * draw_dropout_mask(self.p, (*x.shape[:-1], self.width), x)[..., self.mine.start : self.mine.stop]


def draw_dropout_mask(p: float, shape: tuple[int, ...], like: Tensor) -> Tensor:
    """Draw the scaled dropout mask that `nn.Dropout` would draw for a tensor of this shape."""
    kept = torch.empty(shape, dtype=like.dtype, device=like.device).bernoulli_(1 - p)
    return kept if p == 1 else kept.div_(1 - p)
