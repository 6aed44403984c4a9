"""Next-character prediction on Shakespeare's plays with a small decoder-only transformer, given unit by unit.

Sources: Radford, Wu, Child, Luan, Amodei and Sutskever, "Language models are unsupervised multitask learners", 2019,
section 2.3, for the order of normalisation and the scale of initial parameters; Press and Wolf, "Using the output
embedding to improve language models", EACL 2017, for the tied head.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks import Data, Task, TaskProperties, accuracy
from quorate.tasks.common.signature import ENCODING
from quorate.tasks.shakespeare import load_sequences
from quorate.tasks.tensor_parallel import Share, keep_inputs, keep_outputs
from quorate.tasks.tensor_parallel.attention import attention_of_heads
from quorate.tasks.tensor_parallel.layers import RowsOfEmbedding
from quorate.tasks.units import Units

_LARGEST = 2**16


def _init_std(width: int) -> float:
    """Return the standard deviation of initial weights; for GPT-2's width of 768, about its 0.02."""
    return 0.5 / math.sqrt(width)


class Embedding(nn.Module):
    """Characters and their positions as vectors, (n, length) -> (n, length, width)."""

    def __init__(self, characters: int, length: int, width: int, dropout: float) -> None:
        super().__init__()
        vectors = nn.Embedding(characters, width), nn.Embedding(length, width)
        for each in vectors:
            nn.init.normal_(each.weight, std=_init_std(width))
        self.characters: nn.Module = vectors[0]
        self.positions: nn.Embedding | None = vectors[1]
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, positions: Tensor | None = None) -> Tensor:
        """Return the vectors of characters.

        Args:
            positions: (n, length); None: they count from 0.
        """
        found = self.characters(x)
        if self.positions is not None:
            found = found + (self.positions.weight[: x.shape[-1]] if positions is None else self.positions(positions))
        vectors: Tensor = self.dropout(found)
        return vectors

    def keep_share(self, share: Share) -> None:
        """Keep this worker's shard of the character embedding; only the first worker adds the position embedding."""
        assert isinstance(self.characters, nn.Embedding)
        self.characters = RowsOfEmbedding(self.characters, share)
        self.positions = self.positions if share.is_first else None


class Attention(nn.Module):
    """A pre-norm residual block of causal self-attention, (n, length, width) -> (n, length, width).

    Args:
        scale: factor on the standard deviation of the output projection's initial weights.
    """

    def __init__(self, width: int, heads: int, dropout: float, scale: float) -> None:
        super().__init__()
        self.heads, self.own_heads, self.adds_x = heads, range(heads), True
        self.norm = nn.LayerNorm(width)
        self.inputs, self.output = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.dropout = nn.Dropout(dropout)
        _initialise(self, _init_std(width), scale)

    def forward(
        self,
        x: Tensor,
        sees: Tensor | None = None,
        attend: Callable[[Tensor, Tensor, Tensor], Tensor] | None = None,
    ) -> Tensor:
        """Return x plus the self-attention of the normalised x.

        Args:
            sees: (n, length, length), the attention mask: whether a row's position attends to a column's; None: causal.
            attend: a function that replaces the attention computation for n = 1; it takes queries, keys and values
                (heads, length, width / heads).
        """
        of_heads = self.inputs(self.norm(x)).unflatten(-1, (3, len(self.own_heads), -1)).transpose(-4, -2)
        query, key, value = of_heads.unbind(-3)  # (n, heads, length, width / heads)
        share = self.dropout.p if self.training else 0.0
        if attend is not None:
            found = attend(query[0], key[0], value[0])[None]
        elif share and len(self.own_heads) < self.heads:
            later = x.new_full((x.shape[-2], x.shape[-2]), -math.inf).triu(1)
            found = attention_of_heads(query, key, value, later, share, self.heads, self.own_heads)
        else:
            mask = None if sees is None else sees.unsqueeze(-3)
            found = functional.scaled_dot_product_attention(query, key, value, mask, share, sees is None)
        change: Tensor = self.dropout(self.output(found.transpose(-3, -2).flatten(-2)))
        return x + change if self.adds_x else change

    def keep_share(self, share: Share) -> None:
        """Keep only this worker's attention heads."""
        width, own = self.output.in_features, share.of(self.heads)
        inner = range(own.start * width // self.heads, own.stop * width // self.heads)
        keep_outputs(self.inputs, *(range(at + inner.start, at + inner.stop) for at in (0, width, 2 * width)))
        keep_inputs(self.output, share, inner)
        self.own_heads, self.adds_x = own, share.is_first


class FeedForward(nn.Module):
    """A pre-norm residual MLP block with a hidden layer four times as wide.

    It maps (n, length, width) to (n, length, width).
    """

    def __init__(self, width: int, dropout: float, scale: float) -> None:
        super().__init__()
        self.norm, self.adds_x = nn.LayerNorm(width), True
        self.hidden, self.output = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.dropout = nn.Dropout(dropout)
        _initialise(self, _init_std(width), scale)

    def forward(self, x: Tensor) -> Tensor:
        """Apply layer norm, the MLP and dropout; add the residual input if `adds_x` is true."""
        change: Tensor = self.dropout(self.output(functional.gelu(self.hidden(self.norm(x)))))
        return x + change if self.adds_x else change

    def keep_share(self, share: Share) -> None:
        """Keep only this worker's hidden units."""
        own = share.of(self.hidden.out_features)
        keep_outputs(self.hidden, own)
        keep_inputs(self.output, share, own)
        self.adds_x = share.is_first


class Head(nn.Linear):
    """Logits of the next character at each position, (n, length, width) -> (n, characters, length)."""

    def __init__(self, width: int, characters: int) -> None:
        super().__init__(width, characters, bias=False)
        self.others = (0, 0)  # characters before and after those of this worker
        nn.init.normal_(self.weight, std=_init_std(width))

    def forward(self, x: Tensor) -> Tensor:
        """Return logits (n, characters, length), with zeros for the characters that other workers compute."""
        return functional.pad(super().forward(x), self.others).transpose(-1, -2)

    def keep_share(self, share: Share) -> None:
        """Keep only this worker's characters; the logits of the others are 0."""
        own, characters = share.of(self.out_features), self.out_features
        keep_outputs(self, own)
        self.others = own.start, characters - own.stop


def _initialise(layer: Attention | FeedForward, deviation: float, scale: float) -> None:
    """Initialise a block's linear layers with normal weights and zero biases; `scale` applies to its output layer."""
    for each in layer.children():
        if isinstance(each, nn.Linear):
            nn.init.normal_(each.weight, std=deviation * (scale if each is layer.output else 1))
            nn.init.zeros_(each.bias)


def _count_parameters(settings: Mapping[str, Any]) -> int:
    """Estimate the number of parameters of the transformer."""
    return int(12 * settings["layers"] * settings["width"] ** 2)  # attention, and a hidden layer of 4 x width


@TaskProperties(sample="one window of the text, not a speaker", has_sequences=True, count_parameters=_count_parameters)
def tiny_gpt(
    *,
    data: Path | None = None,
    file: str = "shakespeare/tiny_shakespeare.txt",
    layers: int = 4,
    width: int = 64,
    heads: int = 4,
    length: int = 64,
    dropout: float = 0.0,
    tied: bool = True,
    test_sequences: int | None = None,
) -> Task:
    """Predict the next character in the lines of a speaker, from the characters before it.

    Args:
        data: the data folder.
        file: path of the play's text, relative to the data folder; see `shakespeare`, which has the same sequences.
        layers: number of layers; each is two units, attention and a feed-forward network.
        width: the hidden size.
        heads: number of attention heads; a divisor of `width`.
        length: characters per sequence.
        dropout: the dropout probability, from 0 to below 1.
        tied: whether the output head shares its weights with the character embedding.
        test_sequences: number of test sequences, evenly spread over the speakers; None: all. In a pipeline, they pass
            through all stages for each evaluation.

    Returns:
        A task with the data and metrics of `shakespeare`. Its model can be divided among workers.

    Raises:
        RecipeError: if a number is out of range.
        DataError: if the file is missing or invalid, or has no speaker with enough text.
    """
    for name, value, usual in (
        ("layers", layers, 4),
        ("width", width, 64),
        ("heads", heads, 4),
        ("length", length, 64),
    ):
        if not 1 <= value <= _LARGEST:
            raise RecipeError(f"`{name}` is a whole number from 1 to {_LARGEST}; got {value}", f"{name} = {usual}")
    if width % heads:
        raise RecipeError(
            f"{heads} heads can't share a width of {width} equally", f"width = {heads * max(1, round(width / heads))}"
        )
    if not 0 <= dropout < 1:
        raise RecipeError(f"`dropout` is a number from 0 to below 1; got {dropout}", "dropout = 0.1")
    text, scale = load_sequences(data, file, length), (2 * layers) ** -0.5
    characters = len(text.alphabet)
    builders: dict[str, Callable[[], nn.Module]] = {"embedding": partial(Embedding, characters, length, width, dropout)}
    for layer in range(layers):
        builders[f"layers.{layer}.attention"] = partial(Attention, width, heads, dropout, scale)
        builders[f"layers.{layer}.feed_forward"] = partial(FeedForward, width, dropout, scale)
    builders |= {"norm": partial(nn.LayerNorm, width), "head": partial(Head, width, characters)}
    return Task(
        model=Units(builders, {"head.weight": "embedding.characters.weight"} if tied else {}),
        loss=functional.cross_entropy,
        train=text.train,
        test=text.test if test_sequences is None else _evenly_spaced_subset(text.test, test_sequences),
        metrics={"accuracy": accuracy},
        _fitted=lambda: {ENCODING: {"characters": "".join(text.alphabet)}},
    )


def _evenly_spaced_subset(data: Data, number: int) -> Data:
    """Return `number` samples, evenly spaced over the data."""
    if data.absent:
        return data
    if not 1 <= number <= len(data):
        raise RecipeError(
            f"`test_sequences` is a whole number from 1 to {len(data)}; got {number}",
            f"test_sequences = {min(256, len(data))}",
        )
    chosen = torch.arange(number) * len(data) // number
    key = None if data.key is None else data.key[chosen]
    return Data(data.x[chosen], data.y[chosen], key).set_origins(data.origins, chosen)
