"""Rounds a vector to multiples of one spacing, and compresses the multiples without loss.

A code of fixed length would have to clip large entries or spend many bits on small ones. Clipping delays the strongest
parts of a gradient, which makes training unstable. With an entropy code, a rare large entry costs next to nothing.
"""

from __future__ import annotations

import zlib
from math import sqrt

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.messages import Message, Ragged
from quorate.programs.rounds.messages import InvalidMessage

_BLOCK = 1024  # entries that get a wider spacing together, if one of them would not fit into a byte
_MOST = 127
# Times the root mean square, which adds 12 % to a vector's variance. With 2, `writers` ends 1.5 % worse. With 3, the
# residuals of both hops keep each other alive, and it does not train.
_SPACING = 1.2
_FEW = 1 << 15  # entries; a shorter message costs mostly latency, so it gets a finer spacing


def measure(values: Tensor) -> float:
    """Return the root mean square of a vector."""
    return float(torch.linalg.vector_norm(values)) / sqrt(max(1, len(values)))


def choose_spacing(size: float, entries: int) -> float:
    """Return the spacing for the gradients of a model with a number of entries, given their root mean square."""
    return _SPACING * min(1.0, entries / _FEW) * size


def describe(entries: int) -> Message:
    """Return a template of the longest message for a vector."""
    longest = entries + entries // 256 + 64  # DEFLATE stores what it can't compress, in blocks with a header
    return Ragged(
        (
            torch.empty(longest, dtype=torch.uint8, device="meta"),
            torch.empty(-(-entries // _BLOCK), dtype=torch.float32, device="meta"),
        )
    )


def _view_as_blocks(values: Tensor) -> Tensor:
    return functional.pad(values, (0, -len(values) % _BLOCK)).view(-1, _BLOCK)


def take(values: Tensor, spacing: float) -> Message:
    """Return the message of a vector (n,) in host memory, and leave in the vector what the message lacks."""
    blocks = _view_as_blocks(values)
    spacings = (blocks.abs().amax(1) / _MOST).clamp_(min=max(spacing, torch.finfo(torch.float32).tiny)).float()
    multiples = blocks.div_(spacings[:, None]).round_()
    codes = multiples.view(-1)[: len(values)].to(torch.int8).cpu()
    values.sub_(multiples.mul_(spacings[:, None]).view(-1)[: len(values)])
    # Independent entries repeat no strings but runs of zeros, and a search for others would only cost time.
    compressor = zlib.compressobj(1, wbits=-zlib.MAX_WBITS, strategy=zlib.Z_RLE)
    content = bytearray(compressor.compress(codes.numpy().data) + compressor.flush())
    return Ragged((torch.frombuffer(content, dtype=torch.uint8), spacings.cpu()))


def decode(message: Message, entries: int, device: torch.device) -> Tensor:
    """Return the vector (entries,) of a message, or raise `InvalidMessage`."""
    content, spacings = message
    try:
        codes = bytearray(zlib.decompressobj(-zlib.MAX_WBITS).decompress(content.cpu().numpy().data, entries + 1))
    except zlib.error as error:
        raise InvalidMessage("gradients that can't be decompressed") from error
    if len(codes) != entries or len(spacings) != -(-entries // _BLOCK):
        raise InvalidMessage(f"gradients that don't have {entries} entries")
    if not entries:
        return torch.zeros(0, device=device)
    blocks = _view_as_blocks(torch.frombuffer(codes, dtype=torch.int8).to(device)).float()
    return blocks.mul_(spacings.to(device)[:, None]).view(-1)[:entries]
