"""Which arguments of `pool_metrics` may leave a party with `privacy`, and as which counts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import QuorateError, suggestion
from quorate.core.warning_kinds import Expense
from quorate.loops.parties import noisy_counts
from quorate.loops.parties.binned import UNIT, Rows
from quorate.loops.parties.party import Party
from quorate.loops.parties.predictions import Predictions
from quorate.programs.rounds.messages import LARGEST_BOUND, Form

Bounds = Mapping[str, tuple[float, float]]

_NO_PEOPLE = (
    "with `privacy` for each person, no metric leaves this party, so `pool_metrics` returns NaN; to pool them, pass the"
    ' person of each held-out row, as in people=held_out["patient"]'
)
_UNBOUNDED = (
    "`{name}` stays at this party, since nothing limits what one row does to it, which `privacy` needs. `pool_metrics`"
    ' returns NaN for it. To pool it, {remedy}, as in bounds={{"{name}": {example}}}'
)
_OF_NUMBERS = {
    "remedy": 'pass one value for each row (a loss with reduction="none") and their range',
    "example": "(0, 5)",
}
_OF_TIMES = {"remedy": "pass the range of its times", "example": "(0, 3650)"}


class Withheld(float):
    """The NaN of a metric that may not leave the parties. It prints, but stops a script that would decide by it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return float, (nan,)

    def _refuse(self, *_: Any) -> NoReturn:
        raise QuorateError(
            "the script compares or converts a metric that `pool_metrics` could not pool, since it would leave the"
            " parties without noise. Early stopping or a plateau rule would go wrong",
            'with `privacy=`, pass a value for each row and its range, as in `pool_metrics(loss=losses, bounds={"loss":'
            " (0, 5)}, ...)`; then repeat the command, which keeps the paid steps",
        )

    __lt__ = __le__ = __gt__ = __ge__ = __float__ = _refuse


def _is_boolean(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.dtype == torch.bool
    return isinstance(value, np.ndarray) and value.dtype == np.bool_


def read_bounds(bounds: Any, given: Mapping[str, Any]) -> Bounds:
    """Return that argument of `pool_metrics`, with the bounds of booleans, or raise a `QuorateError`."""
    found = {name: (0.0, 1.0) for name, each in given.items() if _is_boolean(each)}
    hint = 'bounds={"loss": (0, 5)}'
    if bounds is not None and not isinstance(bounds, Mapping):
        raise QuorateError(f"`bounds` must be a dictionary, got {bounds!r:.60}", hint)
    for name, pair in (bounds or {}).items():
        if name not in given:
            raise QuorateError(f"there is no metric {name!r:.80} for `bounds`", suggestion(str(name), list(given)))
        if isinstance(given[name], Predictions) and given[name]._rows.form.kind != "c_index":
            raise QuorateError(f"`{name}` has fixed bins, and takes no `bounds`", "leave it out there")
        try:
            low, high = map(float, pair)
        except (TypeError, ValueError):
            raise QuorateError(f"the bounds of `{name}` must be two numbers, got {pair!r:.60}", hint) from None
        if not -LARGEST_BOUND <= low < high <= LARGEST_BOUND:
            raise QuorateError(
                f"the bounds of `{name}` must be finite, with the lower one first; got {pair!r:.60}", hint
            )
        found[name] = (low, high)
    return found


def _bound_values(name: str, values: Tensor, bounds: tuple[float, float]) -> Rows:
    low, high = bounds
    shares = ((values - low) / (high - low)).nan_to_num(0.0).clamp(0, 1)
    return Rows(Form(name, "mean", 2, bounds), (shares * UNIT).round().long()[None])


def count_poolable(
    means: Sequence[str],
    columns: Mapping[str, Tensor],
    predictions: Mapping[str, Predictions],
    bounds: Bounds,
    people: Any,
    party: Party,
    rows: int,
) -> noisy_counts.Counts | None:
    """Return the counts of the metrics that a row can move only so far, and warn of the others; None without any.

    Which metrics these are must follow from the script, and never from the rows. A row with a NaN counts nothing.

    Args:
        means: The names of the metrics that are no predictions; `columns` has those with a value (n,) for each row.
    """
    assert party.weigh_held_out is not None
    weights = party.weigh_held_out(people, rows)
    if weights is None:
        party.warn(Expense(_NO_PEOPLE))
        return None
    metrics = []
    for name in means:
        if name not in columns or name not in bounds:
            party.warn(Expense(_UNBOUNDED.format(name=name, **_OF_NUMBERS)))
            continue
        values = columns[name]
        metrics.append((_bound_values(name, values, bounds[name]), weights * ~values.isnan()))
    for name, each in predictions.items():
        named = each._name_rows(name)
        if named.form.kind == "c_index" and name not in bounds:
            party.warn(Expense(_UNBOUNDED.format(name=name, **_OF_TIMES)))
            continue
        form = named.form._replace(bounds=bounds.get(name))
        metrics.append((Rows(form, named.columns), weights * ~each._is_nan))
    return noisy_counts.count(metrics) if metrics else None
