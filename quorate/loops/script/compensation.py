"""The progress that Kahan summation keeps in an optimizer's state, because weights of 16 bits can't hold it yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from quorate.core.layout import Layout
from quorate.loops.script.model_views import TensorsView
from quorate.loops.script.sharding import get_local
from quorate.training.optimizer_trial import Compensation


class CompensationView(TensorsView):
    """What optimizers have yet to add to their parameters (d,). It is 0 where they keep nothing, and stays so."""

    def __init__(
        self, layout: Layout, parameters: Sequence[Tensor], optimizers: Sequence[tuple[Optimizer, Compensation]]
    ) -> None:
        shapes = {name: shape for name, shape, _ in layout.places}
        super().__init__(layout, parameters, lambda name: self.template.new_zeros(shapes[name]))
        self._optimizers = optimizers

    def _find(self, position: int) -> tuple[Tensor | None, float]:
        """Return a parameter's entry of the state, which the first step creates and a load replaces, and its sign."""
        for optimizer, (key, sign) in self._optimizers if position < len(self.parameters) else ():
            entry = optimizer.state.get(self.parameters[position], {}).get(key)
            if isinstance(entry, Tensor):
                return get_local(entry), sign
        return None, 1.0

    def _get_target(self, position: int) -> Tensor | None:
        return self._find(position)[0]

    def _get_source(self, position: int) -> Tensor:
        entry = self._get_target(position)
        return self.template[: self.flat_layout.places[position][1].numel()] if entry is None else entry

    def _apply_signs(self, place: slice, values: Tensor) -> Tensor:
        pieces = self.find_pieces(place)
        for piece, part in zip(pieces, values.split([each.stop - each.start for each in pieces]), strict=True):
            if self._find(piece.position)[1] < 0:
                part.neg_()
        return values

    def read(self, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
        """Copy a slice into `out`, and return `out`."""
        return self._apply_signs(place, super().read(place, out))

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Overwrite a slice."""
        super().write(place, self._apply_signs(place, values.clone()))
