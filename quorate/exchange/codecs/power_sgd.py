"""PowerSGD: low-rank compression by power iteration; each matrix of an update is sent as two thin factors.

For a matrix M (n, m), each worker sends P = M Q, of shape (n, rank), and, when the sum of all workers' P has been made
orthonormal, Q = M^T P, of shape (m, rank), with which the next update starts. That takes two all-reduces, whatever the
number of matrices: of all P and the parameters too small to compress, and of all Q. With `alternate` it takes one.

Source: Vogels, Karimireddy and Jaggi, "PowerSGD: practical low-rank gradient compression for distributed optimization",
NeurIPS 2019, algorithms 1 and 2. `alternate`: Zhang et al., "Evaluation and optimization of gradient compression for
distributed deep learning", ICDCS 2023 (ACP-SGD). Biased; it keeps its own residual.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, ClassVar, NamedTuple, Self

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.core.prng import Rand, StepContext
from quorate.core.trees import leaf
from quorate.exchange.codecs import CollectiveCodecBase, State
from quorate.exchange.collectives import Collective


class _Stack(NamedTuple):
    """A batch of matrices of one shape, evenly spaced within a flat update (d,)."""

    number: int
    rows: int
    columns: int
    offset: int
    spacing: int

    def view_matrices(self, x: Tensor) -> Tensor:
        """Return the stack's matrices as a view (number, rows, columns) of a flat update."""
        shape, strides = (self.number, self.rows, self.columns), (self.spacing, self.columns, 1)
        return x.as_strided(shape, strides, x.storage_offset() + self.offset)

    def side(self, right: bool) -> int:
        """Return the matrices' number of columns for the right factor, or their number of rows for the left one."""
        return self.columns if right else self.rows


class _Plan(NamedTuple):
    """The matrices of an update that are sent as factors, and the entries that are sent uncompressed."""

    stacks: tuple[_Stack, ...]
    whole: tuple[slice, ...]

    def length(self, right: bool) -> int:
        """Return the total number of rows of all right factors, or of all left factors."""
        return sum(stack.number * stack.side(right) for stack in self.stacks)

    def uncompressed_views(self, x: Tensor) -> list[Tensor]:
        """Return views of the slices of x that are sent uncompressed."""
        return [x[each] for each in self.whole]

    def factors(self, flat: Tensor, right: bool, rank: int) -> list[Tensor]:
        """Return views (number, rank, rows or columns) of the factors at the start of a flat tensor.

        With this shape they are the left operands of products with row-major matrices: several times as fast on a CPU.
        """
        views, offset = [], 0
        for stack in self.stacks:
            numel = stack.number * stack.side(right) * rank
            views.append(flat[offset : offset + numel].view(stack.number, rank, stack.side(right)))
            offset += numel
        return views


@dataclass(frozen=True)
class PowerSgd(CollectiveCodecBase):
    """Send matrices as factors of low rank; small parameters are sent uncompressed.

    If the layout of the parameters is not known, the update is reshaped into one matrix, as square as possible. All
    workers whose machines compute alike end with the same bits.

    Args:
        rank: the rank of the approximation, i.e. the number of columns of each factor.
        warm_start: whether to start from the factors of the last update, instead of random ones.
        error_feedback: whether to add the residual to the next update.
        alternate: whether to use one all-reduce per update: of P with Q fixed in even steps, and of Q with P fixed in
            odd ones.

    Raises:
        RecipeError: if `alternate` is set without `warm_start`.
    """

    rank: Annotated[int, Field(ge=1)] = 1
    warm_start: bool = True
    error_feedback: bool = True
    alternate: bool = False
    encoding_time: ClassVar[tuple[float, float]] = (270e-6, 2.6e-9)  # seconds per call and per entry

    def __post_init__(self) -> None:
        """Reject `alternate` without `warm_start`."""
        if self.alternate and not self.warm_start:
            raise RecipeError("power_sgd can't alternate between factors that it does not keep", "warm_start = true")

    @property
    def _settings(self) -> tuple[int, bool, bool, bool]:
        """The constructor arguments `(rank, warm_start, error_feedback, alternate)`."""
        return self.rank, self.warm_start, self.error_feedback, self.alternate

    def bound(self, d: int) -> float:
        """Return the error bound 1, since the decoded update is a projection of the update."""
        return 1.0

    def laid_out(self, layout: Layout) -> Self:
        """Return a variant of this codec that factorises each parameter in its own shape."""
        return _LaidOut(*self._settings, layout=layout)  # type: ignore[return-value]

    def plan(self, d: int) -> _Plan:
        """Plan how an update of shape (d,) is factorised: as one matrix that is as square as possible."""
        rows = math.isqrt(d)
        return _plan_factorisation(
            [(torch.Size((rows, d // rows)), 0), (torch.Size((d % rows,)), d - d % rows)], self.rank
        )

    def init(self, like: Tensor) -> State:
        """Return a residual of zeros, and random factors, the same on all workers."""
        if not len(like):
            return {}
        state: dict[str, Tensor] = {}
        if self.error_feedback:
            state["residual"] = like.new_zeros(len(like))
        if self.warm_start:
            state["q"] = self._random_factors(like, True, Rand(0))
        if self.alternate:
            state["p"] = self._random_factors(like, False, Rand(0))
        return state

    def emits(self, like: Tensor) -> Message:
        """Return tensors like the messages of both all-reduces; if factors alternate, like the longer one."""
        if not len(like):
            return (like,)
        plan = self.plan(len(like))
        left, right = (self.rank * plan.length(each) for each in (False, True))
        whole = sum(len(each) for each in plan.uncompressed_views(like))
        if self.alternate:
            return (like.new_empty(max(left, right) + whole),)
        return like.new_empty(left + whole), like.new_empty(right)

    async def meet(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, collective: Collective
    ) -> tuple[Tensor, State]:
        """All-reduce the factor P, then Q, and return their product; see `quorate.exchange.codecs.CollectiveCodec`.

        Passes over d entries: add the update to the residual, compute P and Q from it, subtract their product while the
        second all-reduce is running, and write the sum.
        """
        if not len(update):
            return update, state
        plan, update = self.plan(len(update)), update.contiguous()
        x, share = (leaf(state, "residual").add_(update, alpha=share), 1.0) if self.error_feedback else (update, share)
        right = self.alternate and at.step % 2 == 0
        if self.alternate:
            bases = self._bases(plan, leaf(state, "q" if right else "p"), right)
            message = _project_onto_bases(plan, x, bases, right, plan.uncompressed_views(x))
        else:
            start = leaf(state, "q") if self.warm_start else self._random_factors(update, True, at.shared)
            first = _project_onto_bases(plan, x, plan.factors(start, True, self.rank), True, plan.uncompressed_views(x))
            rest = await collective(node, first, share)
            bases = self._bases(plan, rest, False)
            message = _project_onto_bases(plan, x, bases, right)
        own = plan.factors(message.clone(), not right, self.rank) if self.error_feedback else []
        summed = collective(node, message, share) if len(message) else None
        if self.error_feedback:
            for view, left_factor, right_factor in _products(plan, x, bases, own, right):
                view.baddbmm_(left_factor.mT, right_factor, alpha=-1)
            for entries in plan.uncompressed_views(x):
                entries.zero_()
        total = message if summed is None else await summed
        factors = plan.factors(total, not right, self.rank)
        for view, left_factor, right_factor in _products(plan, update, bases, factors, right):
            view.baddbmm_(left_factor.mT, right_factor, beta=0)
        if self.alternate:
            rest = total
        _copy_into_views(rest[self.rank * plan.length(self.alternate and not right) :], plan.uncompressed_views(update))
        after = {"residual": x} if self.error_feedback else {}
        if self.alternate:
            new, kept = ("p", "q") if right else ("q", "p")
            return update, {**after, kept: leaf(state, kept), new: _normalise_factors(factors, x)}
        return update, {**after, "q": _normalise_factors(factors, x)} if self.warm_start else after

    def _random_factors(self, like: Tensor, right: bool, rand: Rand) -> Tensor:
        """Return random flat factors that are the same on all workers and devices."""
        length = self.rank * self.plan(len(like)).length(right)
        return torch.randn(length, generator=rand.fold("power_sgd", int(right)).generator(), device="cpu").to(like)

    def _bases(self, plan: _Plan, flat: Tensor, right: bool) -> list[Tensor]:
        """Return an orthonormal basis for each stack's factors in a flat tensor."""
        return [_orthonormalise(each) for each in plan.factors(flat, right, self.rank)]


@dataclass(frozen=True, repr=False)
class _LaidOut(PowerSgd):
    """PowerSGD for updates with a known parameter layout."""

    layout: Layout = field(kw_only=True, repr=False)

    def __repr__(self) -> str:
        """Return the `repr` of a plain `PowerSgd` with the same settings, omitting the layout."""
        return repr(PowerSgd(*self._settings))

    def plan(self, d: int) -> _Plan:
        """Plan to factorise each parameter as a matrix, if the update covers the layout.

        The matrix has the shape (first dimension, all other dimensions).
        """
        return self._of_layout if d == self.layout.numel else super().plan(d)

    @cached_property
    def _of_layout(self) -> _Plan:
        """The plan for the low-rank factorisation of the layout's parameters."""
        return _plan_factorisation([(shape, offset) for _, shape, offset in self.layout.places], self.rank)


def _plan_factorisation(places: Sequence[tuple[torch.Size, int]], rank: int) -> _Plan:
    """Sort tensors, given as (shape, offset), into matrices that are worth factorising and uncompressed slices."""
    matrices: dict[tuple[int, int], list[int]] = {}
    whole: list[slice] = []
    for shape, offset in places:
        rows, columns = (shape[0], shape[1:].numel()) if len(shape) > 1 else (1, shape.numel())
        if rank * (rows + columns) < rows * columns:
            matrices.setdefault((rows, columns), []).append(offset)
        elif whole and whole[-1].stop == offset:
            whole[-1] = slice(whole[-1].start, offset + rows * columns)
        elif rows * columns:
            whole.append(slice(offset, offset + rows * columns))
    stacks = [_Stack(n, *shape, *even) for shape, offsets in matrices.items() for n, *even in _evenly_spaced(offsets)]
    return _Plan(tuple(stacks), tuple(whole))


def _evenly_spaced(offsets: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """Split ascending offsets into evenly spaced runs, and yield (count, first offset, spacing) for each."""
    while offsets:
        spacing = offsets[1] - offsets[0] if len(offsets) > 1 else 0
        count = 1
        while count < len(offsets) and offsets[count] - offsets[count - 1] == spacing:
            count += 1
        yield count, offsets[0], spacing
        offsets = offsets[count:]


def _project_onto_bases(
    plan: _Plan, x: Tensor, bases: Sequence[Tensor], right: bool, whole: Sequence[Tensor] = ()
) -> Tensor:
    """Build a flat message of each matrix's projection, M B^T for right bases or B M for left, followed by `whole`."""
    rank = bases[0].shape[1] if bases else 0
    length = rank * plan.length(not right)
    message = x.new_empty(length + sum(len(each) for each in whole))
    for stack, base, out in zip(plan.stacks, bases, plan.factors(message, not right, rank), strict=True):
        matrices = stack.view_matrices(x)
        torch.bmm(base, matrices.mT if right else matrices, out=out)
    if whole:
        torch.cat(list(whole), out=message[length:])
    return message


def _products(
    plan: _Plan, x: Tensor, bases: Sequence[Tensor], factors: Sequence[Tensor], right: bool
) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield for each stack its matrices in x, their left factors and their right factors."""
    for stack, base, factor in zip(plan.stacks, bases, factors, strict=True):
        yield (stack.view_matrices(x), factor, base) if right else (stack.view_matrices(x), base, factor)


def _copy_into_views(flat: Tensor, entries: Sequence[Tensor]) -> None:
    """Copy consecutive pieces of a flat tensor into the given views."""
    for view, piece in zip(entries, flat.split([len(each) for each in entries]), strict=True):
        view.copy_(piece)


def _orthonormalise(factors: Tensor) -> Tensor:
    """Orthonormalise the rows of factors (number, rank, n) by QR; the span is kept where they have full rank."""
    precise = factors if factors.dtype == torch.float64 else factors.float()
    columns: Tensor = torch.linalg.qr(precise.mT).Q
    return columns.mT.to(factors.dtype)


def _normalise_factors(factors: Sequence[Tensor], like: Tensor) -> Tensor:
    """Scale each factor to norm 1, so that it doesn't vanish with small gradients, and concatenate them."""
    scaled = [
        each / torch.linalg.vector_norm(each, dim=(1, 2), keepdim=True).clamp_min(torch.finfo(each.dtype).tiny)
        for each in factors
    ]
    return torch.cat([like.new_empty(0), *[each.reshape(-1) for each in scaled]])


EXAMPLES = (PowerSgd(), PowerSgd(rank=2, alternate=True), PowerSgd(warm_start=False, error_feedback=False))
