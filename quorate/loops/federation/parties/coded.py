"""Carries the code of `quorate.exchange.coded` in terms and totals. Each bucket is a term, and the server its owner."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.messages import Message, Ragged
from quorate.exchange.coded import messages
from quorate.exchange.coded.buckets import choose_codes, divide_model, has_sparse_rows, make_buckets
from quorate.loops.federation.parties.terms import VALUES
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import Coded, InvalidMessage, Packet

_PADDING = 1024  # entries by which the blocks of a small tensor may exceed it


def find_format(coded: Coded) -> messages.Format:
    """Return the format of a term's message."""
    return tuple(map(messages.Section, choose_codes(coded.bits, torch.float32), coded.blocks))


def describe_message(coded: Coded, layout: Layout) -> Message:
    """Return a template of the longest message, or raise `InvalidMessage` if no bucket of a model is that large."""
    form = find_format(coded)
    entries = sum(each.blocks * each.code.block for each in form)
    if entries > 2 * layout.numel + _PADDING * len(layout.places):
        raise InvalidMessage(f"coded gradients with {entries} entries")
    return Ragged((torch.empty(messages.count_bytes(form), dtype=torch.uint8, device="meta"),))


def to_message(content: bytes) -> Message:
    """Return the tensors that carry some bytes."""
    if not content:
        return Ragged((torch.empty(0, dtype=torch.uint8, device="cpu"),))
    return Ragged((torch.frombuffer(bytearray(content), dtype=torch.uint8),))


def to_bytes(message: Message) -> messages.Bytes:
    """Return the bytes of such tensors, without a copy."""
    return message[0].numpy().data


def read_records(form: messages.Format, message: Message) -> messages.Records:
    """Return the records of a message, or raise `InvalidMessage`."""
    try:
        return messages.read(form, [to_bytes(message)])
    except messages.DamagedMessage as error:
        raise InvalidMessage(str(error)) from error


def require_usable(coded: Coded, message: Message, largest: float) -> None:
    """Raise `InvalidMessage` unless a message is whole, and all its values are below a limit."""
    form = find_format(coded)
    for section, records in zip(form, read_records(form, message), strict=True):
        if section.blocks and not section.code.decode(records).abs().max() < largest:
            raise InvalidMessage("NaN or huge values")


def _view_tensors(layout: Layout, flat: Tensor) -> list[Tensor]:
    return [flat[offset : offset + shape.numel()].view(shape) for _, shape, offset in layout.places]


def find_sparse_rows(layout: Layout, gradients: Tensor) -> list[bool]:
    """Return `has_sparse_rows` of each tensor in a vector (d,)."""
    return list(map(has_sparse_rows, _view_tensors(layout, gradients)))


class TermCode:
    """A worker's buckets for one optimizer and one roll. All of the roll decode the same totals.

    Args:
        sparse: See `divide_model`.
        most_terms: The limit of the buckets.
    """

    def __init__(self, layout: Layout, sparse: Sequence[int], bits: int, most_terms: int, device: torch.device) -> None:
        self._layout = layout
        divided = divide_model([shape for _, shape, _ in layout.places], sparse=set(sparse))
        size = ceil(len(divided) / most_terms)
        groups = [divided[start : start + size] for start in range(0, len(divided), size)]
        joined = [[piece for pieces in group for piece in pieces] for group in groups]
        self._buckets = make_buckets(joined, bits, torch.empty(0, dtype=torch.float32, device=device))

    def __len__(self) -> int:
        """Return the number of a step's terms."""
        return len(self._buckets)

    def describe(self, part: int) -> Coded:
        """Return the field `coded` of a step's term."""
        bucket = self._buckets[part]
        return Coded.model_validate({"bits": bucket.bits, "blocks": [each.blocks for each in bucket.format]})

    def encode(self, part: int, gradients: Tensor) -> Message:
        """Return the values of a step's term, given all gradients (d,)."""
        bucket = self._buckets[part]
        records = bucket.encode(_view_tensors(self._layout, gradients).__getitem__)
        return to_message(messages.write(bucket.format, [each.cpu() for each in records])[0])

    def decode(self, totals: Sequence[Packet], out: Tensor) -> Tensor:
        """Write the mean (d,) of a step's totals into `out`, or raise `InvalidMessage`."""
        targets = _view_tensors(self._layout, out)
        for part, (bucket, total) in enumerate(zip(self._buckets, totals, strict=True)):
            message = read_message(total.tensors, VALUES, describe_message(self.describe(part), self._layout))
            records = read_records(bucket.format, message)
            bucket.decode([each.to(out.device) for each in records], targets.__getitem__)
        return out
