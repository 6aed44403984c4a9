"""A model's own parameters as one flat vector (d,), which programs read and write slice by slice."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.flat_views import FlatView, make_template
from quorate.core.layout import Layout
from quorate.core.missing_gradients import mark
from quorate.core.torch_internals import copy_each
from quorate.loops.script.pieces import find_views
from quorate.loops.script.sharding import get_local, is_sharded

_LONG = 1 << 14  # entries from which a piece is worth a call of its own


class Piece(NamedTuple):
    """The entries from `start` to `stop` of the tensor that has a `position` in the layout."""

    position: int
    start: int
    stop: int


class TensorsView(FlatView):
    """Tensors of any dtype and memory format, as if they were flattened and concatenated.

    Args:
        parameters: The parameters, in the order of the layout.
        get_buffer: Returns one of the running statistics that follow them, by its name. Models may replace these.
    """

    def __init__(self, layout: Layout, parameters: Sequence[Tensor], get_buffer: Callable[[str], Tensor]) -> None:
        super().__init__(make_template(layout.numel, layout.dtype, parameters[0].device))
        self.parameters = parameters
        self._has_several_devices = len({each.device for each in parameters}) > 1
        self.flat_layout = layout
        self._get_buffer = get_buffer
        self._pieces: dict[tuple[int, int], list[Piece]] = {}

    def _get_source(self, position: int) -> Tensor | None:
        """Return the tensor to read for a parameter; None for a missing gradient."""
        raise NotImplementedError

    def _get_target(self, position: int) -> Tensor | None:
        """Return the tensor to write for a parameter; None to skip it."""
        raise NotImplementedError

    def find_pieces(self, place: slice) -> list[Piece]:
        """Return the parts of tensors of which a slice consists."""
        key = (place.start, place.stop)
        if key not in self._pieces:
            self._pieces[key] = []
            for position, (_, shape, offset) in enumerate(self.flat_layout.places):
                start = max(0, place.start - offset)
                stop = min(shape.numel(), place.stop - offset)
                if start < stop:
                    self._pieces[key].append(Piece(position, start, stop))
        return self._pieces[key]

    def _pair(
        self, place: slice, flat: Tensor, get: Callable[[int], Tensor | None]
    ) -> list[tuple[Tensor | None, Tensor]]:
        """Return views of the model's tensors, each with the view of `flat` that has its entries and its shape."""
        pieces = self.find_pieces(place)
        parts = flat.split([piece.stop - piece.start for piece in pieces])
        pairs: list[tuple[Tensor | None, Tensor]] = []
        for piece, part in zip(pieces, parts, strict=True):
            if piece.position < len(self.parameters):
                tensor = get(piece.position)
            else:
                tensor = get_local(self._get_buffer(self.flat_layout.places[piece.position][0]))
            if tensor is None:
                pairs.append((None, part))
            else:
                pairs += _match_entries(tensor, piece.start, part)
        return pairs

    def _pair_again(
        self, place: slice, flat: Tensor, get: Callable[[int], Tensor | None], views: dict[str, Any] | None
    ) -> list[tuple[Tensor | None, Tensor]]:
        """Return the result of `_pair`; a view whose tensors stay the same may keep it in `views`."""
        return self._pair(place, flat, get)

    def read(self, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
        """Copy a slice into `out`, and return `out`."""
        targets = []
        sources = []
        for tensor, part in self._pair_again(place, out, self._get_source, views):
            if tensor is None:
                mark(part)
            else:
                targets.append(part)
                sources.append(tensor)
        if targets:
            copy_each(targets, sources)
        return out

    @torch.no_grad()
    def sample(self, stride: int, stop: int) -> Tensor:
        """Return a copy of the entries `[:stop:stride]`, which must be those of parameters; missing ones are 0."""
        parts = []
        for piece in self.find_pieces(slice(0, stop)):
            first = -self.flat_layout.places[piece.position][2] % stride
            count = len(range(first, piece.stop, stride))
            tensor = self._get_source(piece.position) if count else None
            if tensor is not None:  # by one operator for each, since a GPU's host runs this in every step
                tensor = tensor.contiguous()
                part = tensor.as_strided((count,), (stride,), tensor.storage_offset() + first)
                parts.append(part)
            elif count:
                parts.append(self.template[:count])
        if self._has_several_devices:
            parts = [each.to(self.template.device) for each in parts]
        return torch.cat(parts).to(self.template.dtype) if parts else self.template.new_zeros(0)

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Overwrite a slice."""
        targets = []
        sources = []
        for tensor, part in self._pair_again(place, values, self._get_target, views):
            if tensor is not None:
                targets.append(tensor)
                sources.append(part.real if part.is_complex() and not tensor.is_complex() else part)
        if targets:
            copy_each(targets, sources)


def _match_entries(tensor: Tensor, start: int, flat: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Return pairs of views with equal shapes: of a tensor's entries from `start` on, and of all entries of `flat`."""
    views = list(find_views(tensor, start, start + flat.numel()))
    if len(views) == 1:
        return [(views[0], flat if views[0].dim() == 1 else flat.view(views[0].shape))]
    parts = flat.split([view.numel() for view in views])
    return [(view, part.view(view.shape)) for view, part in zip(views, parts, strict=True)]


class ParametersView(TensorsView):
    """The parameters of one optimizer, followed by their running statistics. Frozen parameters are not written."""

    def __init__(self, layout: Layout, parameters: Sequence[Tensor], get_buffer: Callable[[str], Tensor]) -> None:
        super().__init__(layout, parameters, get_buffer)
        addresses = [get_local(each).data_ptr() for each in parameters if get_local(each).numel()]
        self.has_shared_entries = len(set(addresses)) < len(addresses)
        self.has_narrow_entries = any(each.element_size() < 4 for each in parameters)
        self._is_sharded = any(map(is_sharded, parameters))
        self.was_written = False
        """Whether the program has changed the parameters since `begin_step`."""
        self._trained = set(range(len(parameters)))  # since they were last written; they may be frozen by now

    def begin_step(self) -> None:
        """Note which parameters the optimizer's next step may change."""
        if self.was_written:
            self._trained.clear()
        self.was_written = False
        self._trained.update(position for position, each in enumerate(self.parameters) if each.requires_grad)

    def _get_source(self, position: int) -> Tensor:
        return get_local(self.parameters[position])

    def _get_target(self, position: int) -> Tensor | None:
        return get_local(self.parameters[position]) if self._is_written(position) else None

    def _is_written(self, position: int) -> bool:
        return self.parameters[position].requires_grad or position in self._trained

    def _pair_again(
        self, place: slice, flat: Tensor, get: Callable[[int], Tensor | None], views: dict[str, Any] | None
    ) -> list[tuple[Tensor | None, Tensor]]:
        """Return the result of `_pair`, from a cache unless a parameter has got other memory, or has been frozen."""
        if views is None or place.stop > self.flat_layout.parameters.numel or self._is_sharded:
            return self._pair(place, flat, get)
        parameters = {each.position: self.parameters[each.position] for each in self.find_pieces(place)}
        key = [(each.data_ptr(), each.stride(), self._is_written(position)) for position, each in parameters.items()]
        name = get.__name__
        if name not in views or views[name][0] != key:
            views[name] = (key, self._pair(place, flat, get))
        return list(views[name][1])

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Overwrite a slice."""
        self.was_written = True
        super().write(place, values, views)

    def add_to(self, place: slice, values: Tensor) -> None:
        """Add real values to a slice."""
        self.was_written = True
        for tensor, part in self._pair(place, values.to(self.template.device), self._get_target):
            if tensor is not None:
                tensor.add_(part.to(tensor.device))

    def find_contiguous(self, place: slice) -> list[tuple[int, Tensor]]:
        """Return writable flat views of the long contiguous parts of a slice, each after its offset in (d,)."""
        self.was_written = True
        found = []
        for position, start, stop in self.find_pieces(place):
            if position < len(self.parameters) and stop - start >= _LONG:
                tensor = self._get_target(position)
                if tensor is not None and tensor.is_contiguous():
                    found.append((self.flat_layout.places[position][2] + start, tensor.view(-1)[start:stop]))
        return found
