"""The tensors of terms and totals."""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt, prod
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.digests import digest_of_json
from quorate.core.messages import Message
from quorate.loops.federation.masks.holder import demand_uploads
from quorate.loops.federation.setup import Settings, Setup
from quorate.loops.parties.party import describe_sharing
from quorate.loops.settings import _to_tables
from quorate.loops.step import codes
from quorate.privacy.fixed_point import DTYPES
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import MOST_PARTS, Packet, Term

NUMBERS, VALUES, MASKED, HOLDERS = "numbers", "values", "masked", "holders"
MEAN_AT_END, ONE_AT_END = "mean ", "one "
"""Begin the names of counts after a run's end, which have any length, and are not recorded."""
WORD_SPACING = 1 / 16
"""That of masked gradients, in their unit. It adds under 0.1 % to the variance of the mean."""
LARGEST_NUMBER = 1e12
"""The limit of the exact numbers of a count or a step; masks encode no larger one."""
_MOST_IN_SHORT_WORDS = 32  # parties, each of which may then send 64 units
_EXACT_BASE = 1 << 21  # each of an exact value's two masked words has room for the sum of 1,000 parties'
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


def _read_floats(total: Packet, count: int) -> Tensor:
    return read_message(total.tensors, NUMBERS, (torch.empty(count, dtype=torch.float32, device="meta"),))[0]


def join(totals: Sequence[Packet], parts: Sequence[Part], is_exact: bool) -> Part:
    """Return the whole sum from the totals of some parts, or raise `InvalidMessage`."""
    numbers = []
    values = []
    for total, part in zip(totals, parts, strict=True):
        count = len(part.numbers)
        if part.values is None:
            floats = _read_floats(total, count)
        elif is_exact:
            floats = _read_floats(total, count + len(part.values))
            values.append(floats[count:].to(part.values.device))
        else:
            floats = _read_floats(total, count)
            message = read_message(total.tensors, VALUES, codes.describe(len(part.values)))
            values.append(codes.decode(message, len(part.values), part.values.device))
        numbers.append(floats[:count])
    return Part(torch.cat(numbers), torch.cat(values) if values else None)


def choose_word_type(parties: int) -> torch.dtype:
    """Return the type of the masked words of gradients, which must hold the sum of all parties'."""
    return torch.int16 if parties <= _MOST_IN_SHORT_WORDS else torch.int32


def wants_exact(settings: Settings) -> bool:
    """Return whether a run's shared gradients are not to be rounded."""
    return settings.privacy is None and all(each.get("name") == "identity" for each in _to_tables(settings.codec))


def describe_terms(setup: Setup) -> str:
    """Return the line that announces shared gradients, with the size of a party's message."""
    settings = setup.settings
    entries = sum(prod(shape) for _, shape in setup.parameters)
    bits: float | None = None
    if settings.bits is not None:
        bits = settings.bits
    elif wants_exact(settings):
        bits = 64 if settings.secure_aggregation else 32
    elif settings.secure_aggregation:  # masked words can't be compressed
        bits = torch.iinfo(choose_word_type(settings.workers)).bits
    return describe_sharing(entries, bits, may_differ=not settings.stands_for_ddp)


def take_values(values: Tensor, spacing: float | None) -> Message:
    """Return the message of a vector without masks, and leave in the vector what it lacks."""
    if spacing is not None:
        return codes.take(values, spacing)
    message = (values.to("cpu", torch.float32, copy=True),)
    values.zero_()
    return message


def _take_multiples(values: Tensor, spacing: float, most: int) -> Tensor:
    multiples = values.div(spacing).round_().clamp_(-most, most)
    values.sub_(multiples, alpha=spacing)
    return multiples


def take_words(values: Tensor, term: Term) -> Tensor:
    """Return the words of a vector in host memory, and leave in the vector what they lack."""
    if term.noise is not None:  # whose values are whole numbers; a limit would cut off noise, but a wrap-around doesn't
        return values.long().to(DTYPES[term.noise.bits])
    if term.is_exact:
        digits = [_take_multiples(values, each, _EXACT_BASE) for each in (WORD_SPACING, WORD_SPACING / _EXACT_BASE)]
        return torch.cat(digits).to(torch.int32).cpu()
    dtype = choose_word_type(term.parties)
    most = min(1 << 22, torch.iinfo(dtype).max // term.parties)  # float32 holds these exactly
    return _take_multiples(values, WORD_SPACING, most).to(dtype).cpu()


def describe_words(term: Term) -> Tensor:
    """Return a template of the result of `take_words`."""
    if term.noise is not None:
        return torch.empty(term.entries, dtype=DTYPES[term.noise.bits], device="meta")
    if term.is_exact:
        return torch.empty(2 * term.entries, dtype=torch.int32, device="meta")
    return torch.empty(term.entries, dtype=choose_word_type(term.parties), device="meta")


def decode_words(words: Tensor, term: Term) -> Tensor:
    """Return the vector that a sum of the results of `take_words` stands for."""
    if term.noise is not None:
        return words.float()
    values = words.float().mul_(WORD_SPACING)
    if not term.is_exact:
        return values
    coarse, fine = values.chunk(2)
    return coarse.add(fine, alpha=1 / _EXACT_BASE)


def is_at_end(term: Term) -> bool:
    """Return whether a term has tensors that the workers make equal after their run."""
    return term.topic == "count" and term.name.startswith((MEAN_AT_END, ONE_AT_END))


def describe_sum(term: Term) -> tuple[object, ...]:
    """Return all in which the terms of one sum agree."""
    if term.topic == "tally":
        return term.topic, term.numbers, term.names, term.forms, term.stage, term.edges, term.deviation
    kind = term.topic, term.name, term.is_exact, term.part, term.roll, term.parties, term.numbers, term.entries
    if term.bids:
        return *kind, len(term.bids)
    return kind if term.coded is None else (*kind, term.coded)


def compute_subject(term: Term) -> bytes:
    """Return the digest on which the key holders insist for all masked terms of a sum."""
    if term.noise is None:
        return digest_of_json(list(describe_sum(term)))
    return demand_uploads(digest_of_json([*describe_sum(term), term.noise]), term.noise.fewest)
