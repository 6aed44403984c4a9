"""IDX, the format of the MNIST files: a magic number, the shape, then the bytes; often gzipped.

Source: LeCun, Cortes and Burges, "The MNIST database of handwritten digits", section "File formats".
"""

from __future__ import annotations

import math
import struct
from pathlib import Path
from typing import BinaryIO

import torch
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, DEFLATE, LIMIT, open_content, open_file

UINT8 = 0x08  # the third byte of the magic number
CHUNK = 2**20  # bytes


def read_idx(path: Path, dimensions: int) -> Tensor:
    """Read an IDX file of unsigned bytes; a file named `.gz` is decompressed.

    Args:
        path: the file.
        dimensions: number of dimensions; 3 for images, 1 for labels.

    Returns:
        uint8, of the shape that the header states.

    Raises:
        DataError: if the file is missing, truncated, too long, of another type or shape, or no valid gzip file.
    """
    compressed = path.suffix == ".gz"
    with open_content(path, compressed=True) if compressed else open_file(path) as stream:
        return _parse_idx(path, stream, dimensions, path.stat().st_size * (DEFLATE if compressed else 1))


def _parse_idx(path: Path, stream: BinaryIO, dimensions: int, at_most: int) -> Tensor:
    """Parse and validate IDX data from a stream that can hold at most `at_most` bytes."""
    magic, head = UINT8 << 8 | dimensions, 4 + 4 * dimensions
    header = stream.read(head)
    if header[:4] != magic.to_bytes(4, "big"):
        raise DataError(
            f"`{path}` is not an IDX file of {dimensions}-dimensional uint8:"
            f" it begins with {header[:4].hex() or 'nothing'}, not {magic:08x}",
            DAMAGED,
        )
    if len(header) < head:
        raise DataError(f"`{path}` is truncated: its header has {len(header)} bytes instead of {head}", DAMAGED)
    shape = struct.unpack(f">{dimensions}I", header[4:])
    stated = math.prod(shape)
    if not 0 < stated <= LIMIT:
        raise DataError(
            f"`{path}`: the header states the shape {shape}, {stated} bytes; 1 ... {LIMIT} are supported", DAMAGED
        )
    if stated > at_most - head:
        raise DataError(
            f"`{path}` is truncated: the header states the shape {shape}, {stated} bytes,"
            f" but at most {at_most - head} can follow",
            DAMAGED,
        )
    limits.require_expansion(path, stated, path.stat().st_size)
    limits.require_memory(f"`{path}`", stated)
    body = bytearray()
    while len(body) <= stated and (chunk := stream.read(min(CHUNK, stated + 1 - len(body)))):
        body += chunk
    if len(body) != stated:
        wrong = "is truncated" if len(body) < stated else "is too long"
        follow = len(body) if len(body) < stated else "more"
        raise DataError(
            f"`{path}` {wrong}: the header states the shape {shape}, {stated} bytes, but {follow} follow", DAMAGED
        )
    return torch.frombuffer(body, dtype=torch.uint8).reshape(shape)
