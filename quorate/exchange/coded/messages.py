"""Divides the records of a bucket among their owners, and lets an owner average its own.

A bucket has several *sections*, each with one code. Of n owners, number k has the blocks k, k + n, ... of each section.
For each section, a message has a bit for each of these blocks, followed by the records of those that are not zero. So
the rows of an embedding that no batch has used cost next to nothing.

Only the last section may be compressed. It is a Zstandard frame, which holds all scales and then all levels. A byte has
two levels, so the frame's Huffman code needs hardly more bits than their entropy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
import zstandard
from torch import Tensor

from quorate.exchange.coded.compiled import load_for
from quorate.exchange.coded.rounding import SCALE_BYTES, Code, Exact

Bytes = bytes | bytearray | memoryview
Records = Sequence[Tensor]
"""For each section, its records (blocks, bytes)."""

# Levels repeat only by chance, so a search for matches would cost both time and bytes. These settings find long runs.
_HUFFMAN = zstandard.ZstdCompressionParameters(strategy=zstandard.STRATEGY_FAST, hash_log=6, min_match=7)
_FRAME_BYTES, _FRAME_GROWTH = 64, 256  # the terms of the library's `ZSTD_COMPRESSBOUND`


class Section(NamedTuple):
    """Some blocks with one code."""

    code: Code
    blocks: int


Format = tuple[Section, ...]


class DamagedMessage(ValueError):
    """A message does not have the records that its format and its own bits give."""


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
        if section.code.is_compressed:
            compressor = zstandard.ZstdCompressor(compression_params=_HUFFMAN)
            for owner, message in enumerate(messages[: len(rows)]):
                own = rows[owner::owners]
                message.append(compressor.compress(_join_columns(own)))
            continue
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


def _view_columns(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the scales and the levels of records as one item each, which NumPy copies far faster than single bytes."""
    return rows[:, :SCALE_BYTES].view("<u2"), rows[:, SCALE_BYTES:].view(f"V{rows.shape[1] - SCALE_BYTES}")


def _join_columns(rows: np.ndarray) -> bytes:
    return b"".join(each.copy().data for each in _view_columns(rows))


def _decompress_into(frame: np.ndarray, rows: np.ndarray) -> None:
    try:
        if zstandard.frame_content_size(frame.data) != rows.size:  # which the library would allocate
            raise DamagedMessage("coded gradients of another size")
        content = zstandard.ZstdDecompressor().decompress(frame.data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise DamagedMessage("coded gradients that can't be decompressed") from error
    scales, levels = _view_columns(rows)
    scales[:, 0] = np.frombuffer(content, scales.dtype, len(rows))
    levels[:, 0] = np.frombuffer(content, levels.dtype, offset=scales.nbytes)


def _read_into(message: Bytes, form: Format, sections: Sequence[np.ndarray]) -> None:
    """Fill the zeroed records of each section from a message."""
    data = np.frombuffer(message, np.uint8)
    for section, rows in zip(form, sections, strict=True):
        count, width = rows.shape
        if not count:
            continue
        if section.code.is_compressed:
            _decompress_into(data, rows)
            return
        start = -(-count // 8)
        used = np.flatnonzero(np.unpackbits(data[:start], count=count))
        end = start + width * len(used)
        if end > len(data):
            raise DamagedMessage("coded gradients that end too early")
        rows[slice(None) if len(used) == count else used] = data[start:end].reshape(-1, width)
        data = data[end:]
    if len(data):
        raise DamagedMessage("coded gradients that are too long")


def read(form: Format, messages: Sequence[Bytes]) -> Records:
    """Return the records in host memory, given each owner's message, or raise `DamagedMessage`."""
    sections = [np.zeros((each.blocks, each.code.record_bytes), np.uint8) for each in form]
    for owner, message in enumerate(messages):
        _read_into(message, form, [each[owner :: len(messages)] for each in sections])
    return [torch.from_numpy(each) for each in sections]


def count_bytes(form: Format) -> int:
    """Return the length of the longest message to a single owner."""
    total = 0
    for code, blocks in form:
        length = blocks * code.record_bytes
        total += length + (_FRAME_BYTES + length // _FRAME_GROWTH if code.is_compressed else -(-blocks // 8))
    return total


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
            _read_into(message, share, [each[number] for each in sections])
        records = []
        for number, ((code, blocks), rows) in enumerate(zip(share, sections, strict=True)):
            if not blocks:
                records.append(torch.from_numpy(rows[0]))
                continue
            if not isinstance(code, Exact):
                load_for(len(messages) * blocks * code.block)
            mean, least_scales = code.average(torch.from_numpy(rows))
            rounded, self.residuals[number] = code.encode(mean, least_scales, self.residuals.get(number))
            records.append(rounded)
        return write(share, records)[0]
