"""The tensors of terms and totals."""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt, prod
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.digests import digest_of_json
from quorate.loops._federation.setup import Setup
from quorate.loops._parties import codes
from quorate.loops._parties.party import SHARING, describe_traffic
from quorate.programs._rounds.coding import read_message
from quorate.programs._rounds.messages import MOST_PARTS, Mean, Packet, Term

NUMBERS, VALUES, MASKED, HOLDERS = "numbers", "values", "masked", "holders"
WORD_SPACING = 1 / 16
"""That of masked gradients, in their unit. It adds under 0.1 % to the variance of the mean."""
LARGEST_NUMBER = 1e12
"""The limit of the exact numbers of a count or a step; masks encode no larger one."""
_MOST_IN_SHORT_WORDS = 32  # parties, each of which may then send 64 units
_PACKET_ENTRIES = 2000  # take as many bytes as the headers of a packet, down to those of TCP


class Part(NamedTuple):
    """The exact numbers and the values of one term."""

    numbers: Tensor
    values: Tensor | None


def split(numbers: Tensor, values: Tensor | None) -> list[Part]:
    """Return views of the parts of a step's vector, so that the first total returns while later terms still leave.

    With k parts, the transfer of n values takes as long as that of n + n / k in one direction, and of k headers.
    """
    if values is None:
        return [Part(numbers, None)]
    count = max(1, min(isqrt(len(values) // _PACKET_ENTRIES), MOST_PARTS, len(numbers)))
    return list(map(Part, numbers.tensor_split(count), values.tensor_split(count)))


def join(totals: Sequence[Packet], parts: Sequence[Part]) -> Part:
    """Return the whole sum from the totals of some parts, or raise `InvalidMessage`."""
    numbers = []
    values = []
    for total, part in zip(totals, parts, strict=True):
        numbers.append(read_message(total.tensors, NUMBERS, (part.numbers.float(),))[0])
        if part.values is not None:
            message = read_message(total.tensors, VALUES, codes.describe(len(part.values)))
            values.append(codes.decode(message, len(part.values), part.values.device))
    return Part(torch.cat(numbers), torch.cat(values) if values else None)


def choose_word_type(parties: int) -> torch.dtype:
    """Return the type of the masked words of gradients, which must hold the sum of all parties'."""
    return torch.int16 if parties <= _MOST_IN_SHORT_WORDS else torch.int32


def describe_sharing(setup: Setup) -> str:
    """Return the line that announces shared gradients, with the size of a party's message."""
    settings = setup.settings
    entries = sum(prod(shape) for _, shape in setup.parameters)
    size = describe_traffic(entries)
    if settings.secure_aggregation:  # masked words can't be compressed
        size = describe_traffic(entries, torch.iinfo(choose_word_type(settings.workers)).bits)
    return SHARING.format(size=size)


def take_words(values: Tensor, parties: int) -> Tensor:
    """Return the words of a vector in host memory, and leave in the vector what they lack."""
    dtype = choose_word_type(parties)
    most = min(1 << 22, torch.iinfo(dtype).max // parties)  # float32 holds these exactly
    words = values.div(WORD_SPACING).round_().clamp_(-most, most)
    values.sub_(words, alpha=WORD_SPACING)
    return words.to(dtype).cpu()


def describe_sum(term: Term) -> tuple[object, ...]:
    """Return all in which the terms of one sum agree."""
    if term.topic == "tally":
        return term.topic, term.numbers, term.names
    model = term.version if term.topic == "pool" else None
    return term.topic, term.name, term.part, term.roll, term.parties, term.numbers, term.entries, term.names, model


def compute_subject(term: Term) -> bytes:
    """Return the digest on which the key holders insist for all masked terms of a sum."""
    return digest_of_json(list(describe_sum(term)))


def write_old_sums(rows: int, means: Sequence[Mean]) -> list[float] | None:
    """Return a party's validation as the parties of 0.8 send it; None if that form can't hold it."""
    if not rows:
        return [0.0] * (1 + len(means))
    totals = [rows * each.value for each in means if each.value is not None and each.rows == rows]
    if len(totals) < len(means) or max(map(abs, totals)) >= LARGEST_NUMBER:
        return None
    return [rows, *totals]


def read_old_sums(sums: Sequence[float], parties: int) -> tuple[int, list[Mean]]:
    """Return the rows and the means of a sum of several results of `write_old_sums`."""
    rows = max(0, round(sums[0]))
    return rows, [Mean(each / rows if rows else None, rows, parties) for each in sums[1:]]
