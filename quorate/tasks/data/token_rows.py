"""Tokenized texts of any length, which are stored without padding, and padded batch by batch."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import blake2b
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.tasks.data import Data, digest_stride
from quorate.tasks.readers import LIMIT

_AT_ONCE = 1 << 20  # tokens, with their padding


def measure_lengths(x: Tensor, padding: int) -> Tensor:
    """Return the lengths (n,) of texts (n, tokens) without the padding at their ends, but at least 1."""
    positions = torch.arange(1, x.shape[1] + 1, dtype=torch.int32, device=x.device)
    return ((x != padding) * positions).amax(dim=1).clamp(min=1)


@dataclass(frozen=True)
class RaggedTokens:
    """The tokens of n texts in one flat tensor, which selections share.

    Args:
        tokens: (total,), int32; the first is the padding token.
        starts: (n,), the position of each text's first token.
        lengths: (n,).
    """

    tokens: Tensor
    starts: Tensor
    lengths: Tensor

    @classmethod
    def join(cls, texts: Iterable[Sequence[int]], padding: int) -> RaggedTokens:
        """Store texts one after the other.

        Raises:
            DataError: If they take too much memory.
        """
        tokens = array("i", [padding])
        ends = array("q", [1])
        for text in texts:
            tokens.extend(text)
            ends.append(len(tokens))
            if len(tokens) * tokens.itemsize > LIMIT:
                raise DataError(f"the tokens of the texts take more than {LIMIT} bytes", "a smaller `length`")
        bounds = torch.from_numpy(np.asarray(ends))
        return cls(torch.from_numpy(np.asarray(tokens)), bounds[:-1], bounds.diff())

    def __len__(self) -> int:
        return len(self.starts)

    def __getitem__(self, indices: Tensor | slice) -> RaggedTokens:
        return replace(self, starts=self.starts[indices], lengths=self.lengths[indices])

    @property
    def longest(self) -> int:
        """The number of tokens of the longest text, but at least 1."""
        return int(self.lengths.numpy().max(initial=1))

    def pad(self, width: int = 1) -> Tensor:
        """Return the tokens (n, longest), int64, with at least `width` columns.

        Raises:
            DataError: If they take too much memory.
        """
        width = max(width, self.longest)
        if len(self) * width * torch.int64.itemsize > LIMIT:
            raise DataError(f"{len(self)} texts of {width} tokens take more than {LIMIT} bytes", "a smaller `length`")
        columns = torch.arange(width)
        positions = self.starts[:, None] + columns
        positions.masked_fill_(columns >= self.lengths[:, None], 0)
        return positions.copy_(self.tokens[positions])


class TokenRows(Data):
    """Texts for a model that ignores padding: a batch is as long as its longest text, as with a padding collator.

    Args:
        y: (n,), the targets.
        width: The number of columns of `x`, which the training and test data have in common.
    """

    _is_ragged: ClassVar[bool] = True
    texts: RaggedTokens
    width: int

    def __init__(self, texts: RaggedTokens, y: Tensor, width: int) -> None:
        vars(self).update(texts=texts, y=y, width=width)

    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"TokenRows({len(self)} of up to {self.width} tokens)"

    def __len__(self) -> int:
        return len(self.texts)

    @cached_property
    def x(self) -> Tensor:
        """All texts with padding, (n, width), for attacks and audits; training and evaluation don't build it."""
        return self.texts.pad(self.width)

    def _list_tensors(self) -> list[Tensor]:
        return [self.texts.tokens, self.texts.starts, self.texts.lengths, self.y]

    def _with_samples(self, x: Tensor, y: Tensor, weights: Tensor | None = None) -> Data:
        padding = int(self.texts.tokens[0])
        rows = (row[:length].tolist() for row, length in zip(x, measure_lengths(x, padding).tolist(), strict=True))
        return TokenRows(RaggedTokens.join(rows, padding), y.cpu(), self.width)

    def select_longest(self) -> Data:
        """Return the longest text, whose batch needs the most memory."""
        return Data(*self.take(self.texts.lengths.argmax()[None], Rand(0)))

    def to(self, device: torch.device | str) -> Data:
        """Return a view of the same texts whose batches are moved to a device."""
        moved = TokenRows(self.texts, self.y, self.width)
        object.__setattr__(moved, "device", torch.device(device))
        return moved.set_origins(self.origins)

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Tensor, Tensor]:
        """Return the tokens (b, longest) and the targets of a batch."""
        return self.move_batch(self.texts[indices].pad(), self.y[indices])

    def batches(self, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the rows of `x` and `y`, which can be concatenated; `run_by_length` skips their padding."""
        size = min(size, max(2, _AT_ONCE // self.width))
        for indices in torch.arange(len(self)).split(size):
            yield self.texts[indices].pad(self.width), self.y[indices]

    def digest(self) -> str | None:
        """Return the digest of `Data(x, y)`, without building `x`."""
        stride = digest_stride(len(self) * self.width * torch.int64.itemsize)
        hashed = blake2b(digest_size=16)
        for x, _ in TokenRows(self.texts[::stride], self.y[::stride], self.width).batches(_AT_ONCE):
            hashed.update(x.numpy().tobytes())
        hashed.update(self.y.numpy().tobytes())
        return hashed.hexdigest()
