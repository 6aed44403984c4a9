"""Cuts tensors into views of a limited size, so that work on a whole model needs little temporary memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor


def cut_into_pieces(tensors: Iterable[Tensor], length: int) -> Iterator[list[Tensor]]:
    """Yield lists of views that have `length` entries together, whatever the strides; the last may have fewer."""
    piece: list[Tensor] = []
    room = length
    for tensor in tensors:
        start = 0
        while start < tensor.numel():
            stop = min(tensor.numel(), start + room)
            piece.extend(find_views(tensor, start, stop))
            room -= stop - start
            start = stop
            if not room:
                yield piece
                piece = []
                room = length
    if piece:
        yield piece


def find_views(tensor: Tensor, start: int, stop: int) -> Iterator[Tensor]:
    """Yield views that cover `tensor.flatten()[start:stop]`, in order."""
    if stop - start == tensor.numel():
        yield tensor
        return
    if tensor.is_contiguous():
        yield tensor.view(-1)[start:stop]
        return
    width = tensor.numel() // len(tensor)
    while start < stop:
        row, offset = divmod(start, width)
        whole_rows = (stop - start) // width
        if whole_rows and not offset:
            yield tensor[row : row + whole_rows]
            start += whole_rows * width
        else:
            end = min(width, offset + stop - start)
            yield from find_views(tensor[row], offset, end)
            start += end - offset


def read_piece(piece: Sequence[Tensor], scratch: Tensor) -> Tensor:
    """Copy the views of a piece to the start of a flat tensor, and return the part that they fill."""
    start = 0
    for view in piece:
        scratch[start : start + view.numel()].view(view.shape).copy_(view)
        start += view.numel()
    return scratch[:start]


def write_piece(piece: Sequence[Tensor], flat: Tensor) -> None:
    """Copy the start of a flat tensor into the views of a piece."""
    start = 0
    for view in piece:
        view.copy_(flat[start : start + view.numel()].view(view.shape))
        start += view.numel()


def describe_type(tensor: Tensor) -> list[Any]:
    """Return a tensor's dtype and shape as JSON values."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


def allocate(description: Sequence[Any], device: torch.device | str) -> Tensor:
    """Return a tensor of zeros of the type that `describe_type` has described."""
    dtype, shape = description
    return torch.zeros(shape, dtype=getattr(torch, dtype), device=device)
