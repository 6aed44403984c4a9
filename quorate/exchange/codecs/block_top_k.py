"""Block-wise top-1 sparsification: send the largest entry of each block of neighbouring entries.

All messages have one length, an index within its block needs few bits, and one pass finds the entries; but where large
entries are neighbours, smaller ones are sent instead.

Source: folklore; analysed with error feedback by Zheng, Huang and Kwok, "Communication-efficient distributed blockwise
momentum SGD with error-feedback", NeurIPS 2019, for other codecs of blocks. Biased; use it inside `error_feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Side
from quorate.exchange.codecs.common.sparsifier import Sparsifier
from quorate.exchange.encoding import index_coding, top_k


@dataclass(frozen=True)
class BlockTopK(Sparsifier):
    """Send the entry with the largest absolute value in each block.

    Args:
        block: number of entries per block; the last block may be shorter. An index takes log2(block) bits.
    """

    block: Annotated[int, Field(ge=2, le=index_coding.LARGEST)] = 1024
    exact: ClassVar[bool] = True
    encoding_time: ClassVar[tuple[float, float]] = (150e-6, 1.4e-9)  # seconds per call and per entry

    def at_most(self, d: int) -> int:
        """Return the number of blocks."""
        return -(-d // self.block)

    def bound(self, d: int) -> float:
        """Return 1 - 1 / block, which a constant update reaches."""
        return 1 - 1 / min(d, self.block) if d else 0.0

    def emits(self, like: Tensor) -> Message:
        """Return tensors like the values, one per block, and their packed positions."""
        k = self.at_most(len(like))
        return like.new_empty(k), like.new_empty((k * self._bits + 7) // 8, dtype=index_coding.DTYPE)

    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the index of the largest-magnitude entry of each block, ascending."""
        return top_k.largest_of_blocks(x, self.block)

    def encode_indices(self, indices: Tensor, d: int) -> Tensor:
        """Return the entries' positions in their blocks, packed."""
        return index_coding.pack_integers(indices % self.block, self._bits)

    def decode_indices(self, head: Tensor, side: Side, like: Tensor) -> Tensor:
        """Return the indices (k,) of a message's entries, ascending.

        Raises:
            QuorateError: if the message is not valid for this codec.
        """
        (encoded,) = side
        expected, got = self.emits(like.to("meta")), (head, encoded)
        if [each.shape for each in got] != [each.shape for each in expected] or encoded.dtype != index_coding.DTYPE:
            raise QuorateError(f"a message of {self} has the wrong length: it is damaged")
        inside = index_coding.unpack_integers(encoded, len(head), self._bits)
        index = inside + torch.arange(len(head), device="cpu") * self.block
        if len(index) and (int(inside.max()) >= self.block or int(index[-1]) >= len(like)):
            raise QuorateError(f"a message of {self} has an index outside its block: it is damaged")
        return index.to(like.device)

    @property
    def _bits(self) -> int:
        """The number of bits needed for an index within a block."""
        return (self.block - 1).bit_length()


EXAMPLES = (BlockTopK(4), BlockTopK(7), BlockTopK())
