"""Checksums of samples and batches of any type, which are equal on all processes for equal contents."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.loops.script.reachable import read_attributes

_DEEPEST = 6  # levels of containers
_MOST_PARTS = 64  # of an item
_MOST_ROWS = 256  # of a batch
_SCALARS = (str, bytes, int, float)


def _list_parts(item: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the arrays, images, scalars and lists of scalars in an item."""
    is_column = isinstance(item, list) and item and all(isinstance(each, _SCALARS) for each in item)
    if is_column or isinstance(item, (Tensor, *_SCALARS)) or hasattr(item, "tobytes"):
        yield item
    elif depth < _DEEPEST:
        if isinstance(item, Mapping):
            item = tuple(item.values())
        elif not isinstance(item, list | tuple):
            item = tuple(read_attributes(item).values())
        for each in islice(item, _MOST_PARTS):
            yield from _list_parts(each, depth + 1)


def _to_bytes(part: Any) -> bytes:
    if isinstance(part, Tensor):
        part = part.detach().cpu()
        if part.is_nested or part.layout != torch.strided:
            return b""
        flat = part.resolve_conj().flatten().clone(memory_format=torch.contiguous_format)
        return bytes(flat.view(torch.uint8).numpy().tobytes())
    if isinstance(part, np.ndarray) and part.dtype.hasobject:  # whose bytes are addresses
        return repr([each for each in part.flat if isinstance(each, _SCALARS)]).encode()
    return part.tobytes() if hasattr(part, "tobytes") else repr(part).encode()


def compute_digest(value: Any) -> int:
    """Return a checksum of numbers and texts, or of nested lists of them."""
    return zlib.crc32(repr(value).encode())


def describe_parts(item: Any) -> list[int]:
    """Return a checksum of each part of an item, such as its image and its label."""
    return [zlib.crc32(_to_bytes(each)) for each in islice(_list_parts(item), _MOST_PARTS)]


def find_changed_parts(first: Sequence[int], second: Sequence[int]) -> set[int]:
    """Return the positions at which two results of `describe_parts` differ."""
    return {at for at in range(max(len(first), len(second))) if first[at : at + 1] != second[at : at + 1]}


def describe_item(item: Any, ignored: Collection[int] = ()) -> int:
    """Return a checksum of an item, without the parts at some positions."""
    return compute_digest([each for at, each in enumerate(describe_parts(item)) if at not in ignored])


def describe_rows(batch: Any, ignored: Collection[int] = ()) -> list[int]:
    """Return a checksum of each sample of a batch; [] if its parts don't have one number of rows."""
    parts = [each for at, each in enumerate(islice(_list_parts(batch), _MOST_PARTS)) if at not in ignored]
    columns = [each for each in parts if isinstance(each, list) or getattr(each, "ndim", False)]
    if len({len(each) for each in columns}) != 1:
        return []
    rows = islice(zip(*columns, strict=True), _MOST_ROWS)
    return [zlib.crc32(b"".join(map(_to_bytes, each))) for each in rows]
