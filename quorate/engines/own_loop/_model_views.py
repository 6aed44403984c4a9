"""A model's own parameters as one flat vector (d,), which programs read and write slice by slice."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core._flat_views import FlatView, make_template
from quorate.core._torch_internals import copy_each
from quorate.core.layout import Layout
from quorate.core.missing_gradients import mark
from quorate.engines.own_loop._pieces import find_views
from quorate.engines.own_loop.sharding import get_local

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
        self._layout = layout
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
            for position, (_, shape, offset) in enumerate(self._layout.places):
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
                tensor = get_local(self._get_buffer(self._layout.places[piece.position][0]))
            if tensor is None:
                pairs.append((None, part))
            else:
                pairs += _match_entries(tensor, piece.start, part)
        return pairs

    def read(self, place: slice, out: Tensor) -> Tensor:
        """Copy a slice into `out`, and return `out`."""
        targets = []
        sources = []
        for tensor, part in self._pair(place, out, self._get_source):
            if tensor is None:
                mark(part)
            else:
                targets.append(part)
                sources.append(tensor)
        if targets:
            copy_each(targets, sources)
        return out

    def sample(self, stride: int, stop: int) -> Tensor:
        """Return a copy of the entries `[:stop:stride]`, which must be those of parameters; missing ones are 0."""
        out = self.template.new_zeros(-(-stop // stride))
        targets = []
        sources = []
        for piece in self.find_pieces(slice(0, stop)):
            tensor = self._get_source(piece.position)
            if tensor is not None:
                offset = self._layout.places[piece.position][2]
                sources.append(tensor.reshape(-1)[-offset % stride : piece.stop : stride])
                first = -(-offset // stride)
                targets.append(out[first : first + len(sources[-1])])
        if targets:
            copy_each(targets, sources)
        return out

    def write(self, place: slice, values: Tensor) -> None:
        """Overwrite a slice."""
        targets = []
        sources = []
        for tensor, part in self._pair(place, values, self._get_target):
            if tensor is not None:
                targets.append(tensor)
                sources.append(part if tensor.is_complex() else torch.real(part))
        if targets:
            copy_each(targets, sources)


def _match_entries(tensor: Tensor, start: int, flat: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Return pairs of views with equal shapes: of a tensor's entries from `start` on, and of all entries of `flat`."""
    views = list(find_views(tensor, start, start + flat.numel()))
    if len(views) == 1:
        return [(views[0], flat.view(views[0].shape))]
    parts = flat.split([view.numel() for view in views])
    return [(view, part.view(view.shape)) for view, part in zip(views, parts, strict=True)]


class ParametersView(TensorsView):
    """The parameters of one optimizer, followed by their running statistics. Frozen parameters are not written."""

    def __init__(self, layout: Layout, parameters: Sequence[Tensor], get_buffer: Callable[[str], Tensor]) -> None:
        super().__init__(layout, parameters, get_buffer)
        addresses = [get_local(each).data_ptr() for each in parameters if get_local(each).numel()]
        self.has_shared_entries = len(set(addresses)) < len(addresses)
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
        if self.parameters[position].requires_grad or position in self._trained:
            return get_local(self.parameters[position])
        return None

    def write(self, place: slice, values: Tensor) -> None:
        """Overwrite a slice."""
        self.was_written = True
        super().write(place, values)

    def find_contiguous(self, place: slice) -> list[tuple[int, Tensor]]:
        """Return writable flat views of the long contiguous parts of a slice, each after its offset in (d,)."""
        self.was_written = True
        found = []
        for position, start, stop in self.find_pieces(place):
            if position < len(self.parameters) and stop - start >= _LONG:
                tensor = self._get_target(position)
                if tensor is not None and tensor.is_contiguous():
                    found.append((self._layout.places[position][2] + start, tensor.view(-1)[start:stop]))
        return found
