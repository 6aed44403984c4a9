"""`quorate.pool_metrics`, which gives all parties a validation's result on all of their held-out rows."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from math import isfinite, nan
from numbers import Integral
from typing import Any

import torch.distributed as dist

from quorate.core.errors import QuorateError, QuorateWarning, suggestion
from quorate.core.torchrun import under_torchrun
from quorate.loops._log import is_name, is_number
from quorate.loops._parties.party import Party
from quorate.programs._rounds.messages import LONGEST_NAME, MOST_VALUES

_CURRENT: ContextVar[Party | None] = ContextVar("party", default=None)
_HAS_LEFT: ContextVar[bool] = ContextVar("has_left", default=False)
_LARGEST = 1e12  # of a metric times its rows, which masks can add up
_FEWER_ROWS = (
    "a validation has the held-out rows of only {present} of the {parties} parties, so `pool_metrics` returns values"
    " that can't be compared with those of all; early stopping and plateau rules may be misled"
)


@contextmanager
def pool_within(party: Party) -> Iterator[None]:
    """Let a party serve the calls of `pool_metrics` within this context."""
    before = _CURRENT.get()
    _CURRENT.set(party)
    try:
        yield
    finally:
        _CURRENT.set(before)
        _HAS_LEFT.set(party.own is not None)


def pool_metrics(
    values: Mapping[str, Any] | None = None,
    /,
    *,
    samples: int,
    minimize: str | None = None,
    maximize: str | None = None,
    **named: Any,
) -> dict[str, float]:
    """Return a validation's metrics over the held-out rows of all parties, in a loop with `samples=`.

    Each party passes the means over its own held-out rows. The result is their mean, weighted by these rows. It is the
    same for all parties, so early stopping and plateau rules decide alike. The call waits for the other parties'
    validations, and prints this party's result beside the pooled one. With masks, the server reads only the sums.

    A federation's server records the result with the round whose model was validated, and keeps that model for
    `quorate export --step`. It writes the best one to `best.safetensors`.

    Args:
        values: Means over rows, such as a loss or an accuracy, by name; likewise the keyword arguments. Take the root
            of a mean square, or a ratio of two means, after this call.
        samples: The number of this party's held-out rows; 0 if it has none. The processes of one party divide these
            rows among them, and each gives its own part.
        minimize: The metric that is lowest for the best model. The default is "loss", if there is such a metric.
        maximize: In its place, the metric that is highest.

    Returns:
        The pooled metrics. Outside a federation or a process group, these are the given ones.

    Raises:
        QuorateError: If a value is no single number, or the loop has no `samples=`.

    Example:
        >>> quorate.pool_metrics(loss=0.25, accuracy=0.9, samples=200, maximize="accuracy")
        {'accuracy': 0.9, 'loss': 0.25}
    """
    own = _read_values({**(values or {}), **named})
    goal = _read_goal(own, minimize, maximize)
    if isinstance(samples, bool) or not isinstance(samples, Integral) or samples < 0:
        raise QuorateError(f"`samples` is the number of held-out rows, got {samples!r:.60}", "samples=len(held_out)")
    party = _CURRENT.get()
    if party is None:
        if _HAS_LEFT.get() or dist.is_initialized() or under_torchrun():
            text = "`quorate.pool_metrics` returns this party's own metrics outside `with quorate.distributed(...)`"
            warnings.warn(text, QuorateWarning, stacklevel=2)
        return own
    if party.own is None:
        raise QuorateError(
            "`quorate.pool_metrics` needs parties with their own data",
            "give `samples=len(dataset)` to `quorate.distributed`; to record a number, use `quorate.log`",
        )
    return _pool(party, own, int(samples), goal)


def _read_values(given: Mapping[str, Any]) -> dict[str, float]:
    if not 0 < len(given) <= MOST_VALUES:
        raise QuorateError(
            f"`quorate.pool_metrics` takes 1 to {MOST_VALUES} metrics, got {len(given)}",
            "quorate.pool_metrics(loss=loss, samples=len(held_out))",
        )
    for name, value in given.items():
        if not is_name(name):
            raise QuorateError(
                f"a metric can't have the name {name!r:.80}", f"1 to {LONGEST_NAME} printable characters"
            )
        if not is_number(value):
            raise QuorateError(f"`{name}` must be one number, got {value!r:.60}", f"{name}=value.mean()")
    return {name: float(given[name].item() if hasattr(given[name], "item") else given[name]) for name in sorted(given)}


def _read_goal(own: Mapping[str, float], minimize: str | None, maximize: str | None) -> tuple[str, bool] | None:
    if minimize is not None and maximize is not None:
        raise QuorateError("only one metric can choose the best model", "leave out `minimize` or `maximize`")
    name = minimize if maximize is None else maximize
    if name is None:
        return ("loss", False) if "loss" in own else None
    if name not in own:
        raise QuorateError(
            f"there is no metric {name!r:.80} to choose the best model", suggestion(str(name), list(own))
        )
    return name, maximize is not None


def _pool(party: Party, own: dict[str, float], rows: int, goal: tuple[str, bool] | None) -> dict[str, float]:
    counted = rows
    for name, value in own.items():
        if counted and not (isfinite(value) and abs(value) * rows < _LARGEST):
            party.warn(f"this party's `{name}` is not finite, or huge, so the pooled metrics lack its held-out rows")
            counted = 0
    pooled = party.sums.pool(counted, own if counted else dict.fromkeys(own, 0.0), goal)
    if not pooled.parties:
        party.log(f"{pooled.note}; on this party's {rows:,} held-out rows, {_describe(own)}")
        return own
    total, *sums = pooled.numbers
    means = {name: each / total if total > 0.5 else nan for name, each in zip(own, sums, strict=True)}
    party.log(
        f"{pooled.note}: {_describe(means)} on {describe_rows(round(total), pooled.parties)};"
        f" {_describe(own)} on this party's {rows:,}"
    )
    if pooled.parties < party.parties:
        party.warn(_FEWER_ROWS.format(present=pooled.parties, parties=party.parties))
    return means


def describe_rows(rows: int, parties: int) -> str:
    """Return the words for the held-out rows of a validation."""
    return f"the {rows:,} held-out rows of " + ("1 party" if parties == 1 else f"{parties} parties")


def _describe(values: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:.4g}" for name, value in values.items())
