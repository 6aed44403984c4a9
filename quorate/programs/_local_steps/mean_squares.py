"""Gives the optimizers of workers with different data the same scales.

Two things go wrong with such data. A worker's own model runs towards its data, where its gradients no longer show what
the common model lacks; `_scaling` shortens local steps against that. And Adam lengthens each worker's gradient to
the same size, so that seven workers without a class outvote the one that has it. The workers therefore average its
mean squares, a piece in each round.

Sources: short local steps with a longer mean are from Karimireddy et al., "SCAFFOLD", ICML 2020; shared mean squares
from Chen, Li and Li, "Toward communication efficient adaptive gradient method", FODS 2020.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.training._rate_tolerance import find_memory

SQUARES_DTYPE = torch.bfloat16
_LARGEST_FALL = 8.0


def select_piece(entries: int, round_number: int, pieces: int) -> slice:
    """Return the mean squares that travel with a round."""
    number = round_number % pieces
    return slice(entries * number // pieces, entries * (number + 1) // pieces)


class Square(NamedTuple):
    """Adam's mean squares of the parameters (d,) from an offset on, with the steps and the beta of their bias."""

    offset: int
    values: Tensor
    steps: Tensor
    beta: float

    @classmethod
    def from_state(cls, offset: int, state: Mapping[str, Any], beta: float) -> Square:
        """Take them from the state of a parameter."""
        return cls(offset, state["exp_avg_sq"], state["step"], beta)


def list_squares(
    optimizer: torch.optim.Optimizer,
    parameters: Iterable[Tensor],
    get_part: Callable[[Tensor], Tensor] = lambda whole: whole,
) -> list[Square]:
    """Return the mean squares of an optimizer that is like Adam, given all parameters in their flat order.

    Args:
        get_part: Returns this process's part of a tensor.
    """
    beta = find_memory(optimizer).squares
    squares = []
    offset = 0
    for each in parameters:
        if beta is not None and "exp_avg_sq" in optimizer.state.get(each, {}):
            square = Square.from_state(offset, optimizer.state[each], beta)
            squares.append(square._replace(values=get_part(square.values)))
        offset += get_part(each).numel()
    return squares


def _match(squares: Sequence[Square], piece: slice) -> Iterator[tuple[Tensor, slice, slice, Tensor]]:
    """Yield the tensors that overlap with a piece, each with its part, that of the piece, and its bias."""
    for offset, values, steps, beta in squares:
        start = max(offset, piece.start)
        stop = min(offset + values.numel(), piece.stop)
        if start < stop:
            bias = 1 - beta ** steps.clamp(min=1)
            yield values, slice(start - offset, stop - offset), slice(start - piece.start, stop - piece.start), bias


def gather_squares(squares: Sequence[Square], piece: slice) -> Tensor:
    """Return a piece of a worker's mean squares without their bias, since workers have made unequally many steps."""
    device = squares[0].values.device if squares else "cpu"
    gathered = torch.zeros(piece.stop - piece.start, dtype=SQUARES_DTYPE, device=device)
    for values, own, within, bias in _match(squares, piece):
        gathered[within] = values.reshape(-1)[own] / bias
    return gathered.cpu()


def load_squares(squares: Sequence[Square], piece: slice, mean: Tensor) -> None:
    """Replace a piece of a worker's mean squares."""
    for values, own, within, bias in _match(squares, piece):
        flat = values.reshape(-1)
        # The mean may lack this worker's latest gradients, which its momentum still has.
        flat[own] = torch.maximum(mean[within].to(flat) * bias, flat[own] / _LARGEST_FALL)
        if not values.is_contiguous():
            values.copy_(flat.view(values.shape))
