"""Codes the gradients of a model in buckets, each of which can leave as soon as the backward pass has computed it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import accumulate, pairwise
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.torch_internals import copy_each
from quorate.exchange.coded.compiled import limit_threads, load_for
from quorate.exchange.coded.matrices import Matrix, Parts, count_entries
from quorate.exchange.coded.messages import Format, Records, Section, count_bytes
from quorate.exchange.coded.rounding import Code, Exact, Uniform

EXACT = 32
LEAST_BITS = 2
BITS = (LEAST_BITS, 4, 8, EXACT)
"""The possible settings. With 2 and 4, the length of a message depends on the gradients, and is usually below that."""

_NUMBERS, _PLAIN, _MATRICES = range(3)  # the sections


class _Fineness(NamedTuple):
    """The least scale of a matrix over the root mean square of its bulk, and the usual bits of an entry."""

    scale: float
    bits: float


_FINENESS = {LEAST_BITS: _Fineness(1.6, 1.4), 4: _Fineness(0.4, 3.5)}
_WARM_UP, _WARM_UP_BITS = 6, 4  # the steps in which the axes are still unknown, and their bits
_COMPARED_EVERY = 16  # steps
_CHECKSUMS = 61  # their number; the mean of their squares must be precise in float32
_LEAST_VARIANCE = 0.002  # of unequal checksums, with up to 400 workers
_THIN, _SMALL = 4, 512  # the side and the entries up to which a matrix is coded like a vector
_SPARSE = 0.25  # the share of used rows below which sending only those takes fewer bytes
_BUCKETS = 8  # of a model that is neither small nor large
_SMALLEST_BUCKET = 28_000  # entries; the messages of fewer would mostly consist of TCP's headers
_LARGEST_BUCKET = 1 << 20  # entries, which bounds the temporary memory
_SMALLEST_PIECE = 1 << 16  # entries into which a larger matrix is cut, since smaller pieces have fewer main axes

GetTensor = Callable[[int], Tensor | None]
"""Returns the dense tensor for a parameter's position; None stands for zeros, or for a tensor that is not needed."""


class Piece(NamedTuple):
    """Some rows of the parameter at a position; all of a vector's entries are rows."""

    position: int
    rows: range
    columns: int
    is_matrix: bool

    @property
    def entries(self) -> int:
        """The number of its entries."""
        return len(self.rows) * self.columns

    def select(self, tensor: Tensor) -> Tensor:
        """Return a view of this piece in a tensor with the parameter's shape."""
        if not tensor.dim() or len(tensor) == len(self.rows):
            return tensor
        return tensor[self.rows.start : self.rows.stop]


def has_sparse_rows(gradient: Tensor | None) -> bool:
    """Return whether a gradient is zero in most rows, as that of a large embedding is."""
    if gradient is None or gradient.is_sparse:
        return gradient is not None
    if gradient.dim() < 2 or not gradient.numel():
        return False
    return 0 < int(gradient.flatten(1).any(1).sum()) < _SPARSE * len(gradient)


@cache
def choose_codes(bits: int, dtype: torch.dtype) -> tuple[Code, ...]:
    """Return the code of each section."""
    if bits == EXACT:
        return Exact(4, dtype), Exact(256, dtype), Exact(256, dtype)
    plain = Uniform(32, 6) if bits in _FINENESS else Uniform(64, bits)
    return Exact(4, torch.float32), plain, Uniform(64, 4, is_compressed=True)


class Bucket:
    """One worker's state for some pieces. All workers must decode the same means.

    Args:
        bits: One of `BITS`.
        numbers: The length of a vector that is averaged with the gradients, and is not rounded.
        like: A tensor with the device and the widest dtype of the gradients.
    """

    def __init__(self, pieces: Sequence[Piece], bits: int, numbers: int, like: Tensor) -> None:
        self.pieces = pieces
        self.positions = sorted({each.position for each in pieces})
        self.bits = bits
        self.steps = 0
        """The number of means that have been decoded."""
        self.residuals: dict[int, Tensor | None] = {}
        """What this worker's last message has lacked, by section."""
        self.device = like.device
        self._dtype = torch.promote_types(like.dtype, torch.float32) if bits == EXACT else torch.float32
        self._large = [each for each in pieces if each.is_matrix and bits in _FINENESS]
        self._plain = [each for each in pieces if each not in self._large]
        self._matrices: list[Matrix] = []
        self._first_step = 0  # of the matrices
        counts = [count_entries(len(each.rows), each.columns) for each in self._large]
        self._sizes = [
            [each.factor for each in counts] + [2 * bool(self._large), numbers],  # with a checksum, and its square
            [each.core for each in counts] + [each.entries for each in self._plain],
            [each.bulk + each.strips for each in counts],
        ]
        codes = choose_codes(bits, self._dtype)
        # Tensors may have very different sizes, so no rounded block has entries of two.
        blocks = [1, codes[_PLAIN].block, codes[_MATRICES].block]
        pairs = zip(self._sizes, blocks, strict=True)
        self._starts = [[0, *accumulate(-(-each // block) * block for each in sizes)] for sizes, block in pairs]
        self.format: Format = tuple(
            Section(code, -(-starts[-1] // code.block)) for code, starts in zip(codes, self._starts, strict=True)
        )
        """That of the messages."""

    def change_bits(self, bits: int) -> bool:
        """Take other bits between two steps; return False if they need a new bucket."""
        if bits != self.bits and not {bits, self.bits} <= _FINENESS.keys():
            return False
        self.bits = bits
        return True

    @property
    def usual_bytes(self) -> int:
        """The length of a message to a single owner after the first steps, if no block is zero."""
        length = count_bytes(self.format[:_MATRICES])
        if self._large:
            length += round(self._starts[_MATRICES][-1] * _FINENESS[self.bits].bits / 8)
        return length

    @contextmanager
    def _compute(self) -> Iterator[None]:
        """Return a context whose results don't depend on the modes in which the script has called."""
        if self.bits != EXACT:
            load_for(self._starts[_MATRICES][-1] + self._starts[_PLAIN][-1])
        with torch.no_grad(), torch.autocast(self.device.type, enabled=False), limit_threads():
            yield

    def _get_matrices(self) -> list[Matrix]:
        """Return the matrices; a bucket that only serves a forecast allocates none."""
        if not self._matrices:
            self._matrices = [Matrix(len(each.rows), each.columns, self.device) for each in self._large]
        return self._matrices

    @property
    def _compares(self) -> bool:
        return bool(self._large) and self.steps % _COMPARED_EVERY == _COMPARED_EVERY - 1

    def _restart_if_apart(self, checksums: Tensor) -> None:
        """Forget the matrices if the workers' differ, as after two processors have rounded a tie differently."""
        mean, mean_square = checksums.tolist()
        if mean_square - mean**2 > _LEAST_VARIANCE:
            self._matrices = []
            self._first_step = self.steps + 1

    def _view_parts(self, sections: Sequence[Tensor]) -> list[list[Tensor]]:
        """Return the flat views of all parts, by section."""
        views = []
        for section, starts, sizes in zip(sections, self._starts, self._sizes, strict=True):
            flat = section.view(-1)
            views.append([flat[start : start + size] for start, size in zip(starts, sizes, strict=False)])
        return views

    def _list_parts(self, views: list[list[Tensor]]) -> Iterator[tuple[Piece, Matrix, Parts[Tensor]]]:
        for piece, matrix, factor, core, rest in zip(self._large, self._get_matrices(), *views, strict=False):
            yield piece, matrix, Parts(rest[: piece.entries], rest[piece.entries :], core, factor)

    def encode(self, get_gradient: GetTensor, weight: float = 1.0, numbers: Tensor | None = None) -> Records:
        """Return the records of the gradients and the numbers times a weight, on the gradients' device."""
        with self._compute():
            form = self.format
            sections = [torch.zeros(count, code.block, dtype=self._dtype, device=self.device) for code, count in form]
            least_scales = [each.new_zeros(len(each)) for each in sections]
            views = self._view_parts(sections)
            self._split_matrices(views, get_gradient, weight, least_scales[_MATRICES])
            self._fill_rest(views, get_gradient, weight, numbers)
            records = []
            for number, ((code, count), blocks) in enumerate(zip(form, sections, strict=True)):
                if not count:
                    records.append(blocks.new_empty(0, code.record_bytes, dtype=torch.uint8))
                    continue
                rounded, self.residuals[number] = code.encode(blocks, least_scales[number], self.residuals.get(number))
                records.append(rounded)
            return records

    def _split_matrices(
        self, views: list[list[Tensor]], get_gradient: GetTensor, weight: float, least_scales: Tensor
    ) -> None:
        """Write the parts of each matrix. All its blocks get one scale, so larger entries get more bits."""
        bits = _WARM_UP_BITS if self.steps - self._first_step < _WARM_UP else self.bits
        block = self.format[_MATRICES].code.block
        places = pairwise(self._starts[_MATRICES])
        for (piece, matrix, parts), (start, stop) in zip(self._list_parts(views), places, strict=True):
            gradient = get_gradient(piece.position)
            if gradient is not None:
                own = piece.select(gradient).detach().reshape(-1, piece.columns).to(parts.bulk)
                length = matrix.split(own, weight, parts)
                least_scales[start // block : stop // block] = length * (_FINENESS[bits].scale / piece.entries**0.5)

    def _fill_rest(
        self, views: list[list[Tensor]], get_gradient: GetTensor, weight: float, numbers: Tensor | None
    ) -> None:
        if self._compares:
            checksum = torch.stack([each.sum_state() for each in self._matrices]).sum() % _CHECKSUMS
            views[_NUMBERS][-2].copy_(torch.stack([checksum, checksum.square()]))
        sources = []
        targets = []
        for piece, target in zip(self._plain, views[_PLAIN][len(self._large) :], strict=True):
            gradient = get_gradient(piece.position)
            if gradient is not None:
                sources.append(piece.select(gradient))
                targets.append(target.view_as(sources[-1]))
        if numbers is not None:
            sources.append(numbers)
            targets.append(views[_NUMBERS][-1])
        if targets:
            copy_each(targets, sources)
        for target in targets if weight != 1 else ():
            target.mul_(weight)

    def decode(self, records: Records, get_target: GetTensor) -> Tensor:
        """Write the gradients of a mean's records, which are on their device, and return the mean of the numbers."""
        with self._compute():
            sections = []
            for (code, count), each in zip(self.format, records, strict=True):
                sections.append(code.decode(each) if count else each.new_empty(0, dtype=self._dtype))
            views = self._view_parts(sections)
            means = [matrix.join(parts, self.steps - self._first_step) for _, matrix, parts in self._list_parts(views)]
            means += views[_PLAIN][len(self._large) :]
            sources = []
            targets = []
            for piece, mean in zip([*self._large, *self._plain], means, strict=True):
                target = get_target(piece.position)
                if target is not None:
                    targets.append(piece.select(target))
                    sources.append(mean.view(targets[-1].shape))
            if targets:
                copy_each(targets, sources)
            if self._compares:
                self._restart_if_apart(views[_NUMBERS][-2])
            self.steps += 1
            return views[_NUMBERS][-1]

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state that is equal on all workers, without copies."""
        state = {"steps": torch.tensor(self.steps, device="cpu"), "first": torch.tensor(self._first_step, device="cpu")}
        for number, matrix in enumerate(self._get_matrices()):
            state |= {f"{number}.{name}": each for name, each in matrix.state_dict().items()}
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Copy the tensors of a `state_dict`, and drop the residuals."""
        self.steps = int(state["steps"])
        self._first_step = int(state["first"])
        self.residuals.clear()
        for number, matrix in enumerate(self._get_matrices()):
            matrix.load_state_dict({name: state[f"{number}.{name}"] for name in matrix.state_dict()})


def cut_pieces(position: int, shape: Sequence[int], is_sparse: bool, longest: int = _LARGEST_BUCKET) -> list[Piece]:
    """Return the pieces of a parameter, each with about `longest` entries at most."""
    entries = torch.Size(shape).numel()
    if not entries:
        return []
    rows = shape[0] if len(shape) else 1
    columns = entries // rows
    length = ceil(rows / ceil(entries / longest))
    ranges = [range(start, min(rows, start + length)) for start in range(0, rows, length)]
    are_thin = [min(len(each), columns) <= _THIN or len(each) * columns <= _SMALL for each in ranges]
    return [
        Piece(position, each, columns, not (is_sparse or thin)) for each, thin in zip(ranges, are_thin, strict=True)
    ]


def divide_model(
    shapes: Sequence[Sequence[int]], order: Sequence[int] | None = None, sparse: Collection[int] = ()
) -> list[list[Piece]]:
    """Return the pieces of each bucket.

    Args:
        order: The positions of the parameters as the backward pass completes them; None for the reverse order.
        sparse: The positions of those for which `has_sparse_rows` holds.
    """
    total = sum(torch.Size(each).numel() for each in shapes)
    size = min(_LARGEST_BUCKET, max(_SMALLEST_BUCKET, total // _BUCKETS))
    buckets: list[list[Piece]] = [[]]
    filled = 0
    for position in reversed(range(len(shapes))) if order is None else order:
        for piece in cut_pieces(position, shapes[position], position in sparse, max(size, _SMALLEST_PIECE)):
            # Small tensors join the bucket before them, which then leaves hardly later.
            if piece.entries > _SMALL and filled > size / 2 and filled + piece.entries / 2 > size:
                buckets.append([])
                filled = 0
            buckets[-1].append(piece)
            filled += piece.entries
    return buckets


def make_buckets(divided: Sequence[Sequence[Piece]], bits: int, like: Tensor, numbers: int = 0) -> list[Bucket]:
    """Return the buckets for the result of `divide_model`; the last one has the numbers."""
    return [Bucket(pieces, bits, numbers * (pieces is divided[-1]), like) for pieces in divided]
