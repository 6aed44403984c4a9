"""Previews which tokens of a data file count in a language model's loss."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from quorate.tasks.language.corpus import Corpus, Encoder
from quorate.tasks.language.documents import iterate_documents
from quorate.tasks.language.formats import Selection, Tokenized
from quorate.tasks.language.remarks import Remarks
from quorate.tasks.language.tokens import Tokens, split_pieces


class Run(NamedTuple):
    """A stretch of consecutive tokens with the same loss mask value, and their text."""

    learnt: bool
    tokens: list[int]
    text: str


class Example(NamedTuple):
    """One document of a preview.

    Args:
        where: the file and the location within it.
        tokens: the document's total number of tokens.
        runs: the document's stretches of tokens, as far as they fit into one sequence.
    """

    where: str
    tokens: int
    runs: list[Run]


class Preview(NamedTuple):
    """A file's counts of documents, tokens and tokens in the loss, with notes and the first documents as examples."""

    documents: int
    tokens: int
    learnt: int
    notes: list[str]
    examples: list[Example]


def preview_file(file: Path, selection: Selection, separator: str, tokens: Tokens, length: int, shown: int) -> Preview:
    """Read a file as the task `language_model` does, before any documents are held out for the test.

    Args:
        shown: number of examples.

    Raises:
        DataError: if the task would refuse the file.
    """
    corpus, remarks = Corpus(tokens.size), Remarks()
    documents = iterate_documents(file.parent, file.name, selection, "", separator, remarks)
    added = enumerate(Encoder(tokens, length, remarks).add_all(documents, corpus))
    places = [document.where for number, document in added if number < shown]
    spans, examples = corpus.documents, list[Example]()
    for where, start, size in zip(places, spans.starts, spans.sizes, strict=False):
        document = corpus.take(np.arange(start, start + min(size, length + 1)))
        document.learnt[0] = False  # nothing precedes it from which it could be predicted
        examples.append(Example(where, int(size), list(_decode_runs(document, tokens))))
    return Preview(len(spans.starts), int(spans.sizes.sum()), corpus.count_learnt(), remarks.list_notes(), examples)


def _decode_runs(document: Tokenized, tokens: Tokens) -> Iterator[Run]:
    """Yield a document's masked and unmasked stretches with their text.

    Each is decoded together with its predecessors, since a space or a character may span two stretches.
    """
    whole, count, done = tokens.spell(document.tokens.tolist()), 0, 0
    for piece in split_pieces(document):
        count += len(piece.tokens)
        text = tokens.spell(document.tokens[:count].tolist())
        end = max(done, len(text if whole.startswith(text) else text.rstrip("\ufffd")))
        yield Run(piece.learnt, piece.tokens, whole[done:end])
        done = end
