"""Divides the records of a bucket among their owners, and lets an owner average its own.

A bucket has several *sections*, each with one code. Of n owners, number k has the blocks k, k + n, ... of each section.
For each section, a message has a bit for each of these blocks, followed by the records of those that are not zero. So
the rows of an embedding that no batch has used cost next to nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.exchange.coded.compiled import load_for
from quorate.exchange.coded.rounding import SCALE_BYTES, Code, Exact

Bytes = bytes | bytearray | memoryview
Records = Sequence[Tensor]
"""For each section, its records (blocks, bytes)."""


class Section(NamedTuple):
    """Some blocks with one code."""

    code: Code
    blocks: int


Format = tuple[Section, ...]


class DamagedMessage(ValueError):
    """A message does not have the length that its format and its own bits give."""


def _get_heads(section: Section, records: np.ndarray) -> np.ndarray:
    """Return the numbers (blocks, k) that say whether records are zero, and whether they are finite."""
    if isinstance(section.code, Exact):
        return records.view(f"<f{section.code.dtype.itemsize}")
    scales = np.ascontiguousarray(records[:, :SCALE_BYTES]).view("<u2")
    heads: np.ndarray = (scales.astype("<u4") << 16).view("<f4")
    return heads


def are_finite(form: Format, records: Records) -> bool:
    """Return whether records in host memory stand for finite numbers."""
    pairs = zip(form, records, strict=True)
    return all(np.isfinite(_get_heads(section, each.numpy())).all() for section, each in pairs)


def write(form: Format, records: Records, owners: int = 1) -> list[bytes]:
    """Return the message for each owner, given records in host memory."""
    messages: list[list[Bytes]] = [[] for _ in range(owners)]
    for section, tensor in zip(form, records, strict=True):
        if not section.blocks:
            continue
        rows = tensor.numpy()
        are_used = np.asarray(_get_heads(section, rows).any(1))
        are_all_used = are_used.all()
        for owner, message in enumerate(messages):
            own = rows[owner::owners]
            if are_all_used:
                message += [b"\xff" * -(-len(own) // 8), own.tobytes()]
            else:
                flags = are_used[owner::owners]
                message += [np.packbits(flags).tobytes(), own[flags].tobytes()]
    return [b"".join(each) for each in messages]


def _read_into(message: Bytes, sections: Sequence[np.ndarray]) -> None:
    """Fill the zeroed records of each section from a message."""
    data = np.frombuffer(message, np.uint8)
    is_whole = len(data) == sum(-(-len(rows) // 8) + rows.size for rows in sections)
    for rows in sections:
        count, width = rows.shape
        start = -(-count // 8)
        used = range(count) if is_whole else np.flatnonzero(np.unpackbits(data[:start], count=count))
        end = start + width * len(used)
        if end > len(data):
            raise DamagedMessage("coded gradients that end too early")
        rows[slice(None) if is_whole else used] = data[start:end].reshape(-1, width)
        data = data[end:]
    if len(data):
        raise DamagedMessage("coded gradients that are too long")


def read(form: Format, messages: Sequence[Bytes]) -> Records:
    """Return the records in host memory, given each owner's message, or raise `DamagedMessage`."""
    sections = [np.zeros((each.blocks, each.code.record_bytes), np.uint8) for each in form]
    for owner, message in enumerate(messages):
        _read_into(message, [each[owner :: len(messages)] for each in sections])
    return [torch.from_numpy(each) for each in sections]


def count_bytes(form: Format) -> int:
    """Return the length of the longest message to a single owner."""
    return sum(-(-each.blocks // 8) + each.blocks * each.code.record_bytes for each in form)


def find_share(form: Format, owner: int, owners: int) -> Format:
    """Return the format of an owner's blocks."""
    return tuple(Section(each.code, len(range(owner, each.blocks, owners))) for each in form)


class Owner:
    """Averages one owner's blocks of a bucket, in host memory."""

    def __init__(self) -> None:
        self.residuals: dict[int, Tensor | None] = {}
        """What the last mean has lacked, by section."""

    def average(self, share: Format, messages: Sequence[Bytes]) -> bytes:
        """Return the message of the mean of some messages, or raise `DamagedMessage`."""
        sections = [np.zeros((len(messages), each.blocks, each.code.record_bytes), np.uint8) for each in share]
        for number, message in enumerate(messages):
            _read_into(message, [each[number] for each in sections])
        records = []
        for number, ((code, blocks), rows) in enumerate(zip(share, sections, strict=True)):
            if not blocks:
                records.append(torch.from_numpy(rows[0]))
                continue
            if not isinstance(code, Exact):
                load_for(len(messages) * blocks * code.block)
            mean = code.average(torch.from_numpy(rows))
            mean, self.residuals[number] = code.encode(mean, self.residuals.get(number))
            records.append(mean)
        return write(share, records)[0]
