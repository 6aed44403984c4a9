"""The `.grad` of a model's parameters as one flat vector (d,), with missing and sparse gradients."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.missing_gradients import find_marked, set_marks
from quorate.core.trees import Tree
from quorate.loops.script.model_views import TensorsView
from quorate.loops.script.sharding import get_local
from quorate.loops.step.marks import _peek

_ON_HEAP = 1 << 24  # bytes up to which glibc takes a repeated allocation from its heap, at least


class Marks(Enum):
    """Where an aggregate may have marks of missing gradients. Looking for them makes the host wait for a GPU."""

    ANYWHERE = auto()
    WHERE_MISSING = auto()
    """Only where this worker has no gradient, as in a plain sum in which it has a positive weight."""
    NOWHERE = auto()


class Placeholders:
    """Zero gradients for the parameters that this worker has not used, since other workers may have used them.

    Clipping and a `GradScaler` list the gradients before they read one, and would miss those that arrive then.

    Args:
        are_sparse: Whether the optimizer needs sparse gradients.
    """

    def __init__(self, are_sparse: bool) -> None:
        self.are_sparse = are_sparse
        self._zeros: dict[Tensor, Tensor] = {}

    def add(self, parameter: Tensor) -> None:
        """Give a placeholder to a trainable parameter that has no gradient."""
        if parameter.grad is None and parameter.requires_grad:
            zeros = torch.zeros_like(parameter)
            if self.are_sparse:
                zeros = zeros.to_sparse(1)
            parameter.grad = zeros
            self._zeros[parameter] = zeros

    def get_gradient(self, parameter: Tensor) -> Tensor | None:
        """Return a parameter's gradient; None if it is a placeholder."""
        gradient = parameter.grad
        if self._zeros and self._zeros.get(parameter) is gradient:
            return None
        return gradient

    def forget(self, parameter: Tensor) -> None:
        """Note that a parameter has a real gradient now."""
        if self._zeros:
            self._zeros.pop(parameter, None)

    def remove(self) -> None:
        """Remove the remaining placeholders from their parameters, unless the loop has written to them."""
        present = [parameter for parameter, zeros in self._zeros.items() if parameter.grad is zeros]
        if present:
            flags = [self._zeros[each].to_dense().any().to(present[0].device) for each in present]
            for parameter, is_written in zip(present, torch.stack(flags).tolist(), strict=True):
                if not is_written:
                    parameter.grad = None
        self._zeros.clear()


class GradientsView(TensorsView):
    """The gradients of one optimizer, followed by the change of the running statistics (old minus new).

    To replace the gradients, call `write_aggregate` for all slices, and then `finish_writing`.

    Args:
        exchange: The implementation of `FlatView.exchange`, if a program gets this view.
    """

    def __init__(
        self,
        layout: Layout,
        parameters: Sequence[Tensor],
        get_buffer: Callable[[str], Tensor],
        placeholders: Placeholders,
        exchange: Callable[..., Coroutine[Any, Any, tuple[Tensor, Tree]]] | None = None,
    ) -> None:
        super().__init__(layout, parameters, get_buffer)
        self._placeholders = placeholders
        self._exchange = exchange
        self.old_statistics = self.template.new_empty(layout.buffers)
        self._dense: dict[int, Tensor] = {}  # stand-ins for sparse and missing gradients, by position
        self._used = set[int]()  # positions for which the aggregate has a gradient
        self._sparse: list[Tensor] = []  # parameters whose exchanged gradients are sparse until the step
        self._top_of_heap: Tensor | None = None
        self.get_factor: Callable[[], float] = lambda: 1.0
        """Returns `FirstRead.factor`, which a bucket needs if it leaves before the gradients are read."""
        self.remember_statistics()

    def exchange(self, *arguments: Any) -> Coroutine[Any, Any, tuple[Tensor, Tree]]:
        """Replace the gradients by their aggregate."""
        assert self._exchange is not None
        return self._exchange(*arguments)

    def remember_statistics(self) -> None:
        """Take the present running statistics as the old ones."""
        if self.flat_layout.buffers:
            super().read(slice(len(self) - self.flat_layout.buffers, len(self)), self.old_statistics)

    def get_gradient(self, position: int) -> Tensor | None:
        """Return the gradient that this worker has computed for a parameter, if any."""
        return self._placeholders.get_gradient(self.parameters[position])

    def _get_source(self, position: int) -> Tensor | None:
        gradient = self.get_gradient(position)
        if gradient is None:
            return None
        gradient = _peek(gradient)
        if not gradient.is_sparse:
            return gradient
        if position not in self._dense:
            self._dense[position] = gradient.to_dense()
        return self._dense[position]

    def _get_target(self, position: int) -> Tensor | None:
        parameter = self.parameters[position]
        if not parameter.requires_grad:
            return None
        if parameter.grad is not None and not parameter.grad.is_sparse:
            return get_local(parameter.grad)
        if position not in self._dense:
            self._dense[position] = torch.empty_like(parameter)
        return get_local(self._dense[position])

    def needs_sparse(self, position: int) -> bool:
        """Return whether a parameter's gradient is a sparse tensor, or must become one."""
        gradient = self.get_gradient(position)
        return self._placeholders.are_sparse or (gradient is not None and gradient.is_sparse)

    def get_dense(self, position: int) -> Tensor | None:
        """Return this process's part of a gradient as a dense tensor, whose reading starts no exchange."""
        return self._get_source(position)

    def open_target(self, position: int) -> Tensor | None:
        """Return the tensor into which a parameter's whole aggregate is to be written; None if it is frozen."""
        self._used.add(position)
        return self._get_target(position)

    def _find_missing(self, place: slice, layout: Layout) -> list[str]:
        """Return the names, in a slice's layout, of the parameters for which this worker has no gradient."""
        named = zip(layout.entries, self.find_pieces(place), strict=False)
        return [name for name, piece in named if self.get_gradient(piece.position) is None]

    def read_update(self, place: slice, layout: Layout, out: Tensor, marks: Marks) -> Tensor:
        """Write a slice into `out` as it is sent: with the marks of `quorate.core.missing_gradients`.

        Args:
            layout: The layout of the slice, which has all running statistics or none.
        """
        self.read(place, out)
        if layout.buffers:
            statistics = out[-layout.buffers :]
            torch.sub(self.old_statistics, statistics, out=statistics)
        if marks is Marks.NOWHERE:
            return out
        missing = self._find_missing(place, layout)
        if missing or marks is Marks.ANYWHERE or not layout.entries:
            return set_marks(layout, out, missing)
        first = layout.first_entries(out.device)
        return out.index_add_(0, first, out.new_zeros(len(first)))  # -0.0 + 0.0 is 0.0, which is no mark

    def write_aggregate(self, place: slice, layout: Layout, aggregate: Tensor, marks: Marks) -> None:
        """Replace a slice of the gradients, and apply the change of running statistics; see `read_update`."""
        marked = frozenset[str]()
        if marks is Marks.ANYWHERE or (marks is Marks.WHERE_MISSING and self._find_missing(place, layout)):
            marked = find_marked(layout, aggregate)
        named = zip(layout.entries, self.find_pieces(place), strict=False)
        self._used.update(piece.position for name, piece in named if name not in marked)
        end = place.stop - layout.buffers
        self.write(slice(place.start, end), aggregate[: end - place.start])
        if layout.buffers:
            self.write(slice(end, place.stop), self.old_statistics.sub_(aggregate[-layout.buffers :]))

    def _find_plain_parts(self, place: slice, layout: Layout, marks: Marks) -> list[Tensor] | None:
        """Return the gradients of a slice as flat views; None if one needs a mark, a conversion or other care."""
        if layout.buffers or marks is Marks.ANYWHERE:
            return None
        parts = []
        for position, start, stop in self.find_pieces(place):
            gradient = self.get_gradient(position)
            if gradient is None or gradient.is_sparse or gradient.dtype != layout.dtype or not gradient.is_contiguous():
                return None
            parts.append(gradient.data.view(-1)[start:stop])
        return parts

    def read_weighted(self, place: slice, layout: Layout, out: Tensor, weight: float, marks: Marks) -> None:
        """Write the result of `read_update` times a weight into `out`, in one pass if possible."""
        parts = self._find_plain_parts(place, layout, marks)
        if parts is None:
            self.read_update(place, layout, out, marks).mul_(weight)
            return
        zero = out.new_zeros(())  # -0.0 + 0.0 is 0.0, which is no mark
        for part, target in zip(parts, out.split_with_sizes([each.numel() for each in parts]), strict=True):
            torch.add(zero, part, alpha=weight, out=target)

    def write_sum(self, place: slice, layout: Layout, first: Tensor, second: Tensor, marks: Marks) -> None:
        """Do what `write_aggregate` does with `first + second`, in one pass if possible."""
        parts = self._find_plain_parts(place, layout, marks)
        if parts is None:
            self.write_aggregate(place, layout, first + second, marks)
            return
        sizes = [each.numel() for each in parts]
        for part, one, other in zip(parts, first.split_with_sizes(sizes), second.split_with_sizes(sizes), strict=True):
            torch.add(one, other, out=part)
        self._used.update(piece.position for piece in self.find_pieces(place))

    def list_computed(self) -> Tensor:
        """Return a flag (parameters,) in host memory for each parameter: whether this worker has its gradient."""
        flags = [self.get_gradient(position) is not None for position in range(len(self.parameters))]
        return torch.tensor(flags, dtype=torch.uint8, device="cpu")

    def drop_unused(self, flags: Sequence[Tensor]) -> None:
        """Drop what a codec has written for parameters without any gradient, given all workers' `list_computed`."""
        for position, is_used in enumerate(torch.stack(list(flags)).any(0).tolist()):
            if not is_used:
                self._used.discard(position)
                placeholder = self.parameters[position].grad
                if placeholder is not None:
                    placeholder.zero_()

    def finish_writing(self) -> None:
        """Give each parameter its gradient in the form that the optimizer needs, or None if no worker has one."""
        self._sparse.clear()
        for position, parameter in enumerate(self.parameters):
            is_unused = position not in self._used and self.flat_layout.places[position][1].numel() > 0
            if is_unused and self.get_gradient(position) is None:
                continue  # the loop may be reading its placeholder
            self._placeholders.forget(parameter)
            if is_unused or not parameter.requires_grad:
                parameter.grad = None
            elif position in self._dense:
                self._assign(parameter, self._dense[position])
        self._used.clear()
        self.drop_dense_copies()

    def hold_top_of_heap(self) -> None:
        """Keep the gradient with the highest address until the next step, so that glibc can't shrink its heap.

        Otherwise `zero_grad` returns the gradients' memory to the system, and the next backward pass maps it again
        page by page. The memory below stays free for activations.
        """
        present = [get_local(each.grad) for each in self.parameters if each.grad is not None]
        small = [each for each in present if each.is_cpu and not each.is_sparse and each.nbytes <= _ON_HEAP]
        self._top_of_heap = max(small, key=Tensor.data_ptr, default=None)

    def _assign(self, parameter: Tensor, dense: Tensor) -> None:
        """Set the gradient of a parameter that had a sparse one, or none."""
        if parameter.grad is not None:
            parameter.grad.copy_(dense.to_sparse(parameter.grad.sparse_dim()))
            self._sparse.append(parameter)
        elif self._placeholders.are_sparse:
            parameter.grad = dense.to_sparse(1)
        else:
            parameter.grad = dense

    def drop_dense_copies(self) -> None:
        """Forget the dense copies of sparse gradients, which the loop may change next."""
        self._dense.clear()

    def prepare_step(self) -> None:
        """Remove placeholders, and make exchanged sparse gradients dense, as they are on workers that had none."""
        self._placeholders.remove()
        if not self._placeholders.are_sparse:
            for parameter in self._sparse:
                if parameter.grad is not None:
                    parameter.grad = parameter.grad.to_dense()
        self._sparse.clear()

    def has_overflowed(self) -> bool:
        """Return whether a gradient has an infinite or NaN entry; the host reads one number."""
        values = []
        for parameter in self.parameters:
            if parameter.grad is not None:
                gradient = get_local(parameter.grad)
                values.append(gradient.coalesce().values() if gradient.is_sparse else gradient)
        values = [each for each in values if each.numel()]
        if self.template.is_cpu and not self.template.is_complex():  # where the maximum norm is not vectorised
            values = [extreme for each in values for extreme in each.aminmax()]
        return not torch.nn.utils.get_total_norm(values, torch.inf).isfinite()
