"""`quorate.pool_metrics`, which gives all parties a validation's result on all of their held-out rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from math import nan
from numbers import Integral
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError, suggestion
from quorate.core.warning_kinds import DataLimit, Expense, WarningText
from quorate.loops.log import is_name, is_number
from quorate.loops.parties.binned import MOST_WORDS, Binning, count_words, find_last_stage
from quorate.loops.parties.noisy_counts import Counts
from quorate.loops.parties.noisy_metrics import Withheld, count_poolable, read_bounds
from quorate.loops.parties.party import Party
from quorate.loops.parties.predictions import Predictions, read_column
from quorate.loops.parties.sums import OwnMetrics, Pooled
from quorate.loops.parties.tallies import MOST_ROWS
from quorate.loops.settings import _count_processes
from quorate.programs.rounds.messages import LONGEST_NAME, MOST_VALUES, Mean

_CURRENT: ContextVar[tuple[Party, Callable[[], bool]] | None] = ContextVar("party", default=None)
_HAS_LEFT: ContextVar[bool] = ContextVar("has_left", default=False)
OWN_MODELS = (
    "a party has validated a model of its own, which the others don't have; validate after a loop over"
    " `quorate.split_work(loader)`, or within `with loop.common():`"
)
NO_ROWS = "no party has held-out rows"
OTHER_FORMS = (
    "the parties pass different metrics of their predictions; all must pass each `Auc`, `CIndex`, `ConfusionMatrix` and"
    " `Calibration`, with the same name and settings"
)
_OUTSIDE = (
    "`quorate.pool_metrics` is called outside `with quorate.distributed(...)`, where the parties are not connected",
    "move the call into the `with`, after the training loop; the model is the final one there. For a metric of this"
    " party's rows alone, leave out the call",
)
_UNDEFINED = "a party's predictions have a NaN, or all held-out rows together have no pair that can be compared"
_DROWNED = (
    "the noise hides its counts, as with few held-out rows; an AUC or a C-index also needs events, and scores that are"
    " probabilities or logits of different sizes"
)
_FEWER_ROWS = (
    "this validation has the held-out rows of only {present} of the {parties} parties; a party without any passes"
    " `samples=0`"
)
_PARTLY_POOLED = (
    "`{name}` is NaN or missing at {lacking} of {parties} parties, so `pool_metrics` returns its mean over the rows of"
    " the others"
)
_HIDDEN = (
    "it is NaN or missing at {lacking} of {parties} parties, and with masks, the sum of the others would show their"
    " numbers of rows; for a ratio such as a recall, pool its numerator and its denominator"
)


@contextmanager
def pool_within(party: Party, has_own_model: Callable[[], bool]) -> Iterator[None]:
    """Let a party serve the calls of `pool_metrics` within this context.

    Args:
        has_own_model: Returns whether the script's model differs from the parties' common one.
    """
    before = _CURRENT.get()
    _CURRENT.set((party, has_own_model))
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
    bounds: Mapping[str, tuple[float, float]] | None = None,
    people: Any = None,
    **named: Any,
) -> dict[str, float]:
    """Return a validation's metrics over the held-out rows of all parties, in a loop with `samples=`.

    Each party passes the means over its own held-out rows. The result is their mean, weighted by these rows. It is the
    same for all parties, so early stopping and plateau rules decide alike. The call waits for the other parties'
    validations, and prints this party's result beside the pooled one. With masks, the server reads only the sums.

    A party that lacks a metric passes NaN, or leaves it out. That metric is then the mean over the other parties' rows.
    With masks, a metric needs all parties. Whatever can't be pooled is returned as NaN, and a warning says why.

    With `privacy`, epsilon covers the result: it is computed from counts with noise, whose size is printed beside it.
    Pass a value for each row then, with its `bounds`. A single number has no limit to what one row can do to it, so it
    stays at the party, and so does any metric with Opacus. Its result is a NaN that raises an error if the script
    compares it. A run has epsilon for one call after each epoch, and for one more.

    A federation's server records the result with the round whose model was validated, and keeps that model for
    `quorate export --step`. It writes the best one to `best.safetensors`.

    Args:
        values: Means over rows, such as a loss or an accuracy, by name; likewise the keyword arguments. Take the root
            of a mean square, or a ratio of two means, after this call. A value may also be one number for each row, or
            an `Auc`, a `CIndex`, a `ConfusionMatrix` or a `Calibration`, which is then computed from the rows of all
            parties together.
        samples: The number of this party's held-out rows; 0 if it has none. The processes of one party divide these
            rows among them, and each gives its own part.
        minimize: The metric that is lowest for the best model. The default is "loss", if there is such a metric.
        maximize: In its place, the metric that is highest.
        bounds: For `privacy`, the range to which each row's value is clipped, or that of a C-index's times, as in
            `{"loss": (0, 5)}`. Booleans need none. Don't take them from the data.
        people: The person of each held-out row, if `privacy` has `people`. Each person then counts equally.

    Returns:
        The pooled metrics of the weights that the model holds. On a single machine, these are those of its rows.

    Raises:
        QuorateError: If a value is none of these, if the loop has no `samples=`, or if a party calls this after its
            `with`.

    Example:
        >>> quorate.pool_metrics(loss=0.25, accuracy=0.9, samples=200, maximize="accuracy")
        {'accuracy': 0.9, 'loss': 0.25}
    """
    given = {**(values or {}), **named}
    _require_names(given)
    goal = _read_goal(given, minimize, maximize)
    if isinstance(samples, bool) or not isinstance(samples, Integral) or not 0 <= int(samples) < MOST_ROWS:
        raise QuorateError(f"`samples` is the number of held-out rows, got {samples!r:.60}", "samples=len(held_out)")
    predictions = {name: given[name] for name in sorted(given) if isinstance(given[name], Predictions)}
    limits = read_bounds(bounds, given)
    others = sorted(given.keys() - predictions.keys())
    columns = {name: _read_rows(name, given[name]) for name in others if _has_rows(given[name], name in limits)}
    for name, each in (predictions | columns).items():
        if len(each) != samples:
            raise QuorateError(f"`{name}` has {len(each):,} rows, but `samples` is {samples:,}", f"samples={len(each)}")
    counted = [each._name_rows(name) for name, each in predictions.items()]
    forms = [each.form for each in counted]
    if (words := count_words(forms, find_last_stage(forms))) > MOST_WORDS:
        raise QuorateError(
            f"these metrics need {words:,} counts, but one call has room for {MOST_WORDS:,}, or three C-indices",
            "divide them among several calls of `pool_metrics`",
        )
    numbers = {name: _read_number(columns[name].mean() if name in columns else given[name]) for name in others}
    count_noisy = partial(count_poolable, others, columns, predictions, limits, people)
    means = _find_means(OwnMetrics(int(samples), numbers, goal, False, counted), count_noisy)
    for name, each in predictions.items():
        each._details = means[name].details
    return {name: _get_value(means[name]) for name in sorted(means)}


def _find_means(own: OwnMetrics, count_noisy: Callable[[Party, int], Counts | None]) -> dict[str, Mean]:
    """Return all parties' metrics if they can be pooled here, and otherwise this party's."""
    alone = {name: Mean(value, own.rows, 1) for name, value in own.values.items()}
    alone |= Binning(own.counted).run(lambda counts: counts, own.rows, 1)
    current = _CURRENT.get()
    if current is None:
        if _HAS_LEFT.get() or _count_processes() > 1:
            raise QuorateError(*_OUTSIDE)
        return alone
    party, has_own_model = current
    party.has_pooled = True
    if party.own is None:
        raise QuorateError(
            "`quorate.pool_metrics` needs parties with their own data",
            "give `samples=len(dataset)` to `quorate.distributed`; to record a number, use `quorate.log`",
        )
    withheld = dict.fromkeys(alone, Mean(Withheld(nan), 0, 0))
    if party.keeps_steps:
        party.log(f"on this party's {own.rows:,} held-out rows, {_describe(alone)}")
        party.warn(Expense("with Opacus, no metric leaves a party, so `pool_metrics` returns NaN"))
        return withheld
    own = own._replace(is_of_own_model=has_own_model())
    if party.weigh_held_out is None:
        return dict.fromkeys(alone, Mean(None, 0, 0)) | _pool(party, own, alone)
    counts = count_noisy(party, own.rows)
    if counts is None:
        party.log(f"on this party's {own.rows:,} held-out rows, {_describe(alone)}")
        return withheld
    names = [each.name for each in counts.forms]
    goal = own.goal if own.goal is not None and own.goal[0] in names else None
    own = OwnMetrics(own.rows, {}, goal, own.is_of_own_model, noisy=counts)
    return withheld | dict.fromkeys(names, Mean(None, 0, 0)) | _pool(party, own, alone)


def _require_names(given: Mapping[str, Any]) -> None:
    if not 0 < len(given) <= MOST_VALUES:
        raise QuorateError(
            f"`quorate.pool_metrics` takes 1 to {MOST_VALUES} metrics, got {len(given)}",
            "quorate.pool_metrics(loss=loss, samples=len(held_out))",
        )
    for name in given:
        if not is_name(name):
            raise QuorateError(
                f"a metric can't have the name {name!r:.80}", f"1 to {LONGEST_NAME} printable characters"
            )


def _has_rows(value: Any, has_bounds: bool) -> bool:
    """Return whether a value has a number for each row; a party with a single row has the shape (1,)."""
    return not is_number(value) or (has_bounds and getattr(value, "ndim", 0) > 0)


def _read_rows(name: str, value: Any) -> Tensor:
    try:
        return read_column(name, value)
    except QuorateError:
        raise QuorateError(
            f"`{name}` must be one number, or one for each row; got {value!r:.60}", f"{name}=value.mean()"
        ) from None


def _read_number(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)


def _get_value(mean: Mean) -> float:
    return nan if mean.value is None else mean.value


def _read_goal(own: Mapping[str, Any], minimize: str | None, maximize: str | None) -> tuple[str, bool] | None:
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


def _pool(party: Party, own: OwnMetrics, alone: Mapping[str, Mean]) -> dict[str, Mean]:
    pooled = party.sums.pool(own)
    here = f"{_describe(alone)} on this party's {own.rows:,}"
    problem = pooled.problem
    if pooled.absent and not problem:  # its values would mislead early stopping and plateau rules
        problem = _FEWER_ROWS.format(present=pooled.parties, parties=pooled.parties + pooled.absent)
    if problem:
        party.log(f"this validation has no pooled result; {here} held-out rows")
        party.warn(Expense(f"`pool_metrics` returns NaN, since {problem}"))
        return {}
    party.log(f"{pooled.note}: {describe_means(pooled.means, pooled.rows, pooled.parties)}; {here}")
    counted = {each.form.name for each in own.counted}
    for name, mean in pooled.means.items():
        if mean.noise is not None and mean.value is None:
            party.warn(DataLimit(f"`pool_metrics` returns NaN for `{name}`, since {_DROWNED}"))
        elif name in counted and mean.value is None:
            party.warn(DataLimit(f"`pool_metrics` returns NaN for `{name}`, since {_UNDEFINED}"))
        elif text := _describe_gap(name, mean, pooled):
            party.warn(text)
    return dict(pooled.means)


def _describe_gap(name: str, mean: Mean, pooled: Pooled) -> WarningText | None:
    """Return the warning for a metric that lacks some of its validation's rows; None if it has all."""
    counts = {"lacking": max(1, pooled.parties - mean.parties), "parties": pooled.parties}
    if mean.value is not None:
        return None if mean.rows == pooled.rows else DataLimit(_PARTLY_POOLED.format(name=name, **counts))
    text = f"`pool_metrics` returns NaN for `{name}`, since"
    if mean.is_infinite:
        return DataLimit(f"{text} it is infinite at a party")
    if not mean.parties:
        return DataLimit(f"{text} no party has a value for it")
    return Expense(f"{text} {_HIDDEN.format(**counts)}")


def describe_means(means: Mapping[str, Mean], rows: int, parties: int) -> str:
    """Return the words for the metrics of a validation, with the rows of each that lacks some."""
    texts = []
    for name, mean in means.items():
        text = f"{name} not pooled" if mean.value is None else f"{name} {mean.value:.4g}"
        if mean.value is not None and mean.noise is not None:
            text += f" ± {mean.noise:.2g}"
        if mean.value is not None and mean.rows != rows:
            text += f" (only {mean.rows:,} rows of {_count_parties(mean.parties)})"
        texts.append(text)
    if any(each.noise is not None for each in means.values()):
        return f"{', '.join(texts)} on the held-out rows of {_count_parties(parties)}, with a noisy count of {rows:,}"
    return f"{', '.join(texts)} on the {rows:,} held-out rows of {_count_parties(parties)}"


def _count_parties(parties: int) -> str:
    return "1 party" if parties == 1 else f"{parties} parties"


def _describe(means: Mapping[str, Mean]) -> str:
    return ", ".join(f"{name} {_get_value(mean):.4g}" for name, mean in means.items())
