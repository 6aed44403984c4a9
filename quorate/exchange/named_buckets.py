"""Buckets of named tensors that are exchanged as one flat tensor, and their codecs' states."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.trees import leaves
from quorate.exchange.codecs import State


def bucket_layout(named: Sequence[tuple[str, torch.Size]], dtype: torch.dtype) -> Layout:
    """Return the layout that packs the named shapes one after another into a flat tensor."""
    places, offset = [], 0
    for name, shape in named:
        places.append((name, shape, offset))
        offset += shape.numel()
    return Layout(tuple(places), offset, dtype)


def split_state(state: State, layout: Layout) -> dict[str, Tensor]:
    """Return copies of a bucket's codec state by parameter names, so that it fits buckets of other sizes.

    Tensors with one element per element of the bucket are split: `residual/NAME` has the shape of the parameter. Other
    tensors, such as the factors of a power iteration, are kept whole, and fit only a bucket of the same parameters.
    """
    pieces: dict[str, Tensor] = {}
    for path, tensor in leaves(state):
        if tensor.shape == (layout.numel,):
            pieces |= {f"{path}/{name}": view.clone() for name, view in layout.views(tensor).items()}
        else:
            pieces[_unsplit_key(path, layout)] = tensor.clone()
    return pieces


def join_state(state: State, layout: Layout, pieces: Mapping[str, Tensor], *, complete: bool = False) -> State:
    """Copy the result of `split_state` into a bucket's initial codec state, in place; other pieces are ignored.

    Args:
        complete: whether to raise if a piece of a split tensor is missing.

    Raises:
        QuorateError: if a piece has another shape, or is missing.
    """
    for path, tensor in leaves(state):
        if tensor.shape == (layout.numel,):
            for name, view in layout.views(tensor).items():
                piece = pieces.get(f"{path}/{name}")
                if piece is not None and piece.shape == view.shape:
                    view.copy_(piece)
                elif piece is not None or complete:
                    actual = "it is missing" if piece is None else f"it has the shape {list(piece.shape)}"
                    raise QuorateError(
                        f"`{path}/{name}` of the codec state should have the shape {list(view.shape)}, but {actual}",
                        "load a state that was saved with the same model and the same codecs",
                    )
        elif (whole := pieces.get(_unsplit_key(path, layout))) is not None and whole.shape == tensor.shape:
            tensor.copy_(whole)
    return state


def _unsplit_key(path: str, layout: Layout) -> str:
    """Return the key for a codec state tensor that is saved whole.

    The key is named after the bucket's first and last parameter.
    """
    return f"{path}/{layout.places[0][0]}..{layout.places[-1][0]}"
