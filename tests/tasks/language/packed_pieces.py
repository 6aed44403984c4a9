"""Packs documents that are given as lists of pieces."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from quorate.tasks.language.corpus import Corpus
from quorate.tasks.language.documents import Document
from quorate.tasks.language.packing import pack
from quorate.tasks.language.tokens import Piece, join_pieces


class Sequences(NamedTuple):
    """Packed documents.

    Args:
        x: (n, length + 1), the tokens.
        y: (n, length), the loss weight of each next-token prediction: 0 where it is masked, and equal elsewhere. The
            weights sum to n, so that a mean over sequences is the mean over all tokens.
    """

    x: Tensor
    y: Tensor

    @property
    def learnt(self) -> int:
        """The number of tokens that count in the loss."""
        return int((self.y > 0).sum())


def pack_documents(documents: Sequence[Sequence[Piece]], length: int, end: int) -> Sequences:
    """Pack documents, given as lists of pieces, into sequences with loss weights; see `pack`.

    Returns:
        The sequences that have at least one token that counts in the loss.
    """
    return _pack_pieces(documents, length, end, alone=False)


def truncate_documents(documents: Sequence[Sequence[Piece]], length: int, end: int) -> Sequences:
    """Put each document into its own sequence, truncated to `length` predicted tokens."""
    return _pack_pieces(documents, length, end, alone=True)


def _pack_pieces(documents: Sequence[Sequence[Piece]], length: int, end: int, alone: bool) -> Sequences:
    """Pack documents given as lists of pieces, and normalize the loss weights; see `pack` for `alone`."""
    corpus = Corpus(1 << 31)
    for tokens, learnt in map(join_pieces, documents):
        corpus.add([tokens], learnt, Document("", 0))
    found = pack(corpus, corpus.documents, length, end, 1 << 31, alone)
    return Sequences(found.x.long(), found.learnt * (len(found.x) / max(1, int(found.learnt.sum()))))
