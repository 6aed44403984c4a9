"""Tensor parallelism: each worker holds a shard (a `Share`) of a layer, and their outputs sum to the layer's output.

`nn.Linear`, alone or in pairs with elementwise functions between, and `nn.Embedding` are divided as they are. A unit of
one's own says what a share of it is by a method `keep_share`:

    class FeedForward(nn.Module):
        def __init__(self, width):
            super().__init__()
            self.norm, self.residual = nn.LayerNorm(width), True
            self.hidden, self.output = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

        def forward(self, x):
            found = self.output(gelu(self.hidden(self.norm(x))))
            return x + found if self.residual else found

        def keep_share(self, share):
            mine = share.of(self.hidden.out_features)
            keep_outputs(self.hidden, mine)
            keep_inputs(self.output, share, mine)
            self.residual = share.is_first

`require_summands(FeedForward(8), torch.randn(2, 8))` checks in a test that the shares add up. What occurs once in the
sum, here x, is the first worker's. Parameters that all workers keep, here those of the normalisation, remain equal,
since their gradients are summed. A unit of which no parameter is divided is computed by all workers alike.

Source: Shoeybi et al., "Megatron-LM: training multi-billion parameter language models using model parallelism", 2019,
section 3.
"""

from __future__ import annotations

import copy
from itertools import accumulate
from typing import NamedTuple, Protocol, cast, runtime_checkable

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError


class Share(NamedTuple):
    """Identifies the shard of each layer that a tensor-parallel worker holds.

    Args:
        rank: the worker's index among the workers that divide the layers.
        weights: the relative shard sizes of all these workers, e.g. (2, 1) if the first one is twice as fast.
    """

    rank: int
    weights: tuple[float, ...]

    @property
    def is_first(self) -> bool:
        """Whether this worker adds the terms that must occur only once in the summed output, such as a bias."""
        return self.rank == 0

    def of(self, count: int) -> range:
        """Return the range of indices that this worker holds among `count` items, such as hidden units or heads."""
        total = sum(self.weights)
        ends = [0, *(int(count * each / total + 0.5) for each in accumulate(self.weights))]
        return range(ends[self.rank], ends[self.rank + 1])


class Entries(NamedTuple):
    """The slices of a parameter that a worker keeps.

    Args:
        dim: the dimension that is divided.
        ranges: (start, stop) of each kept slice along that dimension, in order.
        length: the size of that dimension in the whole parameter.
    """

    dim: int
    ranges: tuple[tuple[int, int], ...]
    length: int


@runtime_checkable
class Divisible(Protocol):
    """A unit of a model that several workers can divide."""

    def keep_share(self, share: Share) -> None:
        """Keep only this worker's shard of the module's parameters.

        The outputs of all shards sum to the whole output.
        """


def keep(parameter: Tensor, dim: int, *ranges: range) -> nn.Parameter:
    """Return a new parameter with the given index ranges along `dim`, tagged with an `Entries` that records them."""
    held = torch.cat([parameter.detach().narrow(dim, each.start, len(each)) for each in ranges], dim)
    kept = nn.Parameter(held, requires_grad=parameter.requires_grad)
    spans = tuple((each.start, each.stop) for each in ranges)
    kept.entries = Entries(dim, spans, parameter.shape[dim])  # type: ignore[attr-defined]
    return kept


def shard_entries(parameter: Tensor) -> Entries | None:
    """Return which slices of the whole parameter a sharded parameter holds; None if it is not sharded."""
    return getattr(parameter, "entries", None)


def keep_outputs(layer: nn.Linear, *ranges: range) -> None:
    """Shard a linear layer in place to the given output ranges; the next layer needs the matching `keep_inputs`."""
    layer.weight = keep(layer.weight, 0, *ranges)
    if layer.bias is not None:
        layer.bias = keep(layer.bias, 0, *ranges)
    layer.out_features = sum(map(len, ranges))


def keep_inputs(layer: nn.Linear, share: Share, *ranges: range) -> None:
    """Shard a linear layer in place to the given input ranges; only the first worker keeps the bias."""
    layer.weight = keep(layer.weight, 1, *ranges)
    if not share.is_first:
        layer.bias = None  # type: ignore[assignment]
    layer.in_features = sum(map(len, ranges))


def require_summands(unit: nn.Module, x: Tensor, weights: tuple[float, ...] = (2, 1), tolerance: float = 1e-4) -> None:
    """Check that the outputs of all shards of a unit sum to the whole unit's output; for testing your own units.

    Args:
        x: an input.
        tolerance: largest difference, relative to the largest output.

    Raises:
        RecipeError: if the sum differs by more than the tolerance.
    """
    unit = copy.deepcopy(unit).eval()
    with torch.no_grad():
        whole, total = unit(x), torch.zeros(())
        for rank in range(len(weights)):
            kept = copy.deepcopy(unit)
            cast(Divisible, kept).keep_share(Share(rank, weights))
            total = total + kept(x)
    found = float((total - whole).abs().max() / whole.abs().max().clamp_min(1e-30))
    if not found <= tolerance:
        raise RecipeError(
            f"the outputs of the shares of `{type(unit).__name__}` do not add up to its output: they differ by"
            f" {found:.2g} relative to the largest output",
            "let only the first worker add what occurs once, such as a bias: `if share.is_first`",
        )
