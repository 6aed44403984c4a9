"""The tensors of terms and totals."""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.digests import digest_of_json
from quorate.programs._rounds.messages import Term

NUMBERS, VALUES, MASKED, HOLDERS = "numbers", "values", "masked", "holders"
WORD_SPACING = 1 / 16
"""That of masked gradients, in their unit. It adds under 0.1 % to the variance of the mean."""
_MOST_IN_SHORT_WORDS = 32  # parties, each of which may then send 64 units


def choose_word_type(parties: int) -> torch.dtype:
    """Return the type of the masked words of gradients, which must hold the sum of all parties'."""
    return torch.int16 if parties <= _MOST_IN_SHORT_WORDS else torch.int32


def take_words(values: Tensor, parties: int) -> Tensor:
    """Return the words of a vector in host memory, and leave in the vector what they lack."""
    dtype = choose_word_type(parties)
    most = min(1 << 22, torch.iinfo(dtype).max // parties)  # float32 holds these exactly
    words = values.div(WORD_SPACING).round_().clamp_(-most, most)
    values.sub_(words, alpha=WORD_SPACING)
    return words.to(dtype).cpu()


def describe_sum(term: Term) -> tuple[object, ...]:
    """Return all in which the terms of one sum agree."""
    model = term.version if term.topic == "pool" else None
    return term.topic, term.name, term.roll, term.parties, term.numbers, term.entries, term.names, model


def compute_subject(term: Term) -> bytes:
    """Return the digest on which the key holders insist for all masked terms of a sum."""
    return digest_of_json(list(describe_sum(term)))
