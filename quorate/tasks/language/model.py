"""Causal language models: their common base class, and a small GPT of configurable size."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.precision import HALF_DTYPES
from quorate.tasks.language import rows
from quorate.tasks.language.gpt_units import GptUnits
from quorate.tasks.language.packing import unpack
from quorate.tasks.language.rows import Held, Part
from quorate.tasks.language.tokens import Bytes, Tokens
from quorate.tasks.tiny_gpt import Attention, Embedding, FeedForward

_AT_ONCE = 1 << 26  # bytes of logits in an evaluation; their log-softmax takes as much again


def document_spans(x: Tensor) -> list[tuple[int, int, int]]:
    """Return the row, the first column and the column after the last of each document in packed sequences."""
    spans = list[tuple[int, int, int]]()
    for row, sequence in enumerate(x):
        begins = [0, *(int(each) + 1 for each in (sequence[1:] < 0).nonzero()[:, 0].cpu())]
        spans += [(row, begin, end) for begin, end in pairwise([*begins, len(sequence)])]
    return spans


def count_rows_at_once(length: int, vocabulary: int) -> int:
    """Return how many sequences an evaluation computes at once, so that their logits take little memory."""
    return max(1, _AT_ONCE // (4 * length * vocabulary))


def next_token_losses(logits: Tensor, tokens: Tensor) -> Tensor:
    """Return the negative log likelihood (n, length) of all tokens (n, length + 1) but the first."""
    return functional.cross_entropy(  # twice as fast as with the tokens in the second dimension
        logits.flatten(0, -2).float(), tokens[..., 1:].flatten(), reduction="none"
    ).view_as(tokens[..., 1:])


class LanguageModel(nn.Module, ABC):
    """A causal language model that maps packed sequences (n, length + 1) to each next token's loss (n, length).

    Args:
        tokens: the model's tokenizer.
        context: the context length, in tokens.

    Attributes:
        generation_config: that of `transformers`, if the model has one.
        keeps_prompt: whether it sees a whole prompt as long as that fits; otherwise, room is left for the new tokens.
        rope_switch: the length above which all positions of a text are encoded in another way; None: there is none.
        precision: the precision in which it generates; see `set_precision`.
    """

    generation_config: Any = None
    keeps_prompt = False
    rope_switch: int | None = None
    precision = "float32"

    def __init__(self, tokens: Tokens, context: int) -> None:
        super().__init__()
        self.tokens, self.context = tokens, context
        self._plain_reason: str | None = None

    def forward(self, x: Tensor) -> Tensor:
        """Return the loss (n, length) of each next token in packed sequences (n, length + 1)."""
        if self._find_plain_reason() is not None:
            return self.forward_plain(x)
        if torch.is_grad_enabled():
            return self._packed_losses(x)
        return torch.cat([self._packed_losses(part) for part in x.split(self.count_at_once(x.shape[-1] - 1))])

    def set_precision(self, precision: str) -> Self:
        """Generate in a precision from now on, and return the model, which is then good for nothing else.

        The weights of linear layers are rounded once, since autocast would convert them again for each token.
        """
        self.precision = precision
        if precision not in HALF_DTYPES:
            return self
        for layer in self.modules():
            # `Conv1D` is the linear layer of GPT-2 in `transformers`.
            is_linear = type(layer) is nn.Linear or type(layer).__name__ == "Conv1D"
            if is_linear and type(layer.weight) is nn.Parameter:  # a frozen weight is compact already
                layer.weight = nn.Parameter(layer.weight.detach().to(HALF_DTYPES[precision]), requires_grad=False)
        return self

    def count_at_once(self, length: int) -> int:
        """Return the number of sequences of this length that an evaluation computes in one batch."""
        return count_rows_at_once(length + 1, self.tokens.size)

    def forward_plain(self, x: Tensor) -> Tensor:
        """Compute the same per-token losses as `forward`, by calling the model on each document separately."""
        tokens, length = torch.where(x < 0, -1 - x, x), x.shape[-1] - 1
        found, padding = list[Tensor](), dict[tuple[int, int], Tensor]()
        for row, begin, end in document_spans(x):
            if begin == length:
                continue
            is_cut = end > length  # otherwise, the last target is the next document's first token, which is not learnt
            document = tokens[row, begin : end + 1]
            if end - begin > 1:
                found.append(self._document_losses(document, is_cut))
                continue
            pair = int(document[0]), int(document[1])  # each token of padding is a document
            if pair not in padding:
                padding[pair] = self._document_losses(document, is_cut)
            found.append(padding[pair])
        return torch.cat(found).view(len(x), length) if found else x.new_zeros(0, length, dtype=torch.float32)

    def use_plain_path(self) -> None:
        """Make `forward` call the model on each document alone from now on."""
        self._plain_reason = "packed documents gave another loss or gradient than each alone"

    @property
    def path_note(self) -> str | None:
        """A note that documents are computed separately (the plain path), and why; None if they are packed."""
        reason = self._find_plain_reason()
        return reason and f"each document is computed by itself (the plain path), which is slower: {reason}"

    @property
    def generation_notes(self) -> list[str]:
        """Notes on how generation differs from `generate` of `transformers`."""
        return []

    def _find_plain_reason(self) -> str | None:
        """Return why documents must be computed separately; None if they can be packed."""
        return self._plain_reason

    def _document_losses(self, tokens: Tensor, ends_document: bool) -> Tensor:
        """Return the negative log likelihood (n,) of all but the first of one document's tokens (n + 1,).

        Args:
            ends_document: whether the last token belongs to the same document as the others.
        """
        every = torch.arange(len(tokens) - 1, device=tokens.device)
        logits = self.logits(tokens[None, :-1], every[None], (every[:, None] >= every)[None])
        return functional.cross_entropy(logits[0].float(), tokens[1:], reduction="none")

    def _compute_logits(self, tokens: Tensor) -> Tensor:
        """Return the logits (n, length, vocabulary) of the next tokens, for one text in each row (n, length)."""
        every = torch.arange(tokens.shape[1], device=tokens.device)
        return self.logits(tokens, every[None], (every[:, None] >= every)[None])

    def _packed_losses(self, x: Tensor) -> Tensor:
        """Return the negative log likelihood (n, length) of each next token in packed sequences."""
        tokens, positions, sees = unpack(x)
        logits = self.logits(tokens[..., :-1], positions[..., :-1], sees[..., :-1, :-1])
        return next_token_losses(logits, tokens)

    @abstractmethod
    def logits(self, tokens: Tensor, positions: Tensor, sees: Tensor) -> Tensor:
        """Return the next-token logits (n, length, vocabulary); see `unpack`.

        The inputs are the ids, the positions and the attention mask.
        """

    @property
    @abstractmethod
    def blocks(self) -> int:
        """The number of blocks between embedding and output layer; 0 if the model can't be divided."""

    @property
    @abstractmethod
    def width(self) -> int:
        """The size of the hidden states between blocks."""

    @abstractmethod
    def compute(self, x: Tensor, parts: Sequence[Part], begin: int = 0, end: int | None = None) -> Tensor:
        """Run the blocks from `begin` to `end` on the new tokens of several texts, using their key-value caches.

        Args:
            x: the new tokens (rows,), or their hidden states from the block before `begin`, (rows, width).
            parts: the texts to which the rows belong, in order.
            end: the block after the last one to run; None: all remaining blocks, and the output layer.

        Returns:
            The last block's hidden states, (rows, width); or each text's next-token logits (texts, vocabulary).
        """

    def save_pretrained(self, folder: str | Path) -> None:
        """Write a folder that `from_pretrained` loads.

        Raises:
            RecipeError: if the model is not of `transformers`.
        """
        raise RecipeError("the built-in `gpt` is not a model of `transformers`", "--format safetensors")


class Gpt(LanguageModel):
    """A decoder-only transformer of configurable size, like that of `tiny_gpt`, with bytes as tokens.

    Args:
        held: the parts of the model to build on this machine; None: all.
    """

    def __init__(
        self, layers: int, width: int, heads: int, length: int, dropout: float, held: Held | None = None
    ) -> None:
        """Build the transformer's layers; with `held`, build only the parts that this machine holds."""
        super().__init__(Bytes(), length)
        self._width = width
        scale = (2 * layers) ** -0.5
        own = [held is None or number in held.blocks for number in range(layers)]
        if held is None or held.ends:
            self.embedding = Embedding(self.tokens.size, length, width, dropout)
        self.attention = nn.ModuleList([Attention(width, heads, dropout, scale) if its else nn.Module() for its in own])
        self.feed_forward = nn.ModuleList([FeedForward(width, dropout, scale) if its else nn.Module() for its in own])
        if held is None or held.ends:
            self.norm = nn.LayerNorm(width)

    @property
    def blocks(self) -> int:
        """The number of transformer blocks, including those on other machines."""
        return len(self.attention)

    @property
    def width(self) -> int:
        return self._width

    def logits(self, tokens: Tensor, positions: Tensor, sees: Tensor) -> Tensor:
        """Return next-token logits (n, length, vocabulary) for token ids, positions and attention mask `sees`."""
        x = self.embedding(tokens, positions)
        for attention, feed_forward in zip(self.attention, self.feed_forward, strict=True):
            x = feed_forward(attention(x, sees))
        return self._project_to_logits(x)

    def compute(self, x: Tensor, parts: Sequence[Part], begin: int = 0, end: int | None = None) -> Tensor:
        """Run blocks `begin` to `end` with key-value caches; return hidden states, or logits if `end` is None."""
        x = self.embedding(x[None], rows.positions(parts)[None].to(x.device)) if x.dtype == torch.int64 else x[None]
        for number in range(begin, self.blocks if end is None else end):
            attend = partial(rows.attention, parts, number)
            x = self.feed_forward[number](self.attention[number](x, attend=attend))
        return x[0] if end is not None else self._project_to_logits(x[0, rows.last_rows(parts).to(x.device)])

    def find_units(self) -> GptUnits:
        """Return the embedding, the blocks and the head, for programs that divide the model among workers."""
        return GptUnits(self, self.blocks, next_token_losses)

    def _project_to_logits(self, x: Tensor) -> Tensor:
        """Apply the final norm and the output projection, which is tied to the embedding."""
        assert isinstance(self.embedding.characters, nn.Embedding)
        return functional.linear(self.norm(x), self.embedding.characters.weight)
