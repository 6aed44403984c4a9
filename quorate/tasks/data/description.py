"""Per-column summaries of data, which sites compare before training together to detect different codes and units.

A description contains no individual row. Each of its facts covers several rows: a column's values if it has few
distinct ones, and quantiles rounded to two digits.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Literal, NamedTuple

import torch
from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor

from quorate.core.prng import Rand
from quorate.core.release_rules import ReleaseRules
from quorate.tasks.data import Data
from quorate.tasks.data_gate.stand_ins import find_stand_ins
from quorate.tasks.people.origins import select_origins

LEAST = 20
"""The minimum number of rows for which quantiles are disclosed."""
LEAST_OF_VALUE = 5
"""The minimum number of rows that must share a value for it to be disclosed to others."""
MOST_COLUMNS = 1000
_MOST_VALUES = 100  # different ones; a column with more holds numbers, not codes
_OFTEN = 0.05  # fraction of the rows from which a value counts as common
_ENTRIES = 500_000  # that quantiles are computed from
_READ = 64  # samples, if they are read one by one
OTHER_UNIT = 8.0
"""A factor between two sites' values that differences between their populations can't explain."""
_SUSPICIOUS = 1.8  # the same, if all quantiles have it: 2.2 pounds are a kilogram
_SHOWN = 10  # values or names in a message

Name = Annotated[str, Field(max_length=200)]
Quantiles = tuple[float, float, float]


class Column(BaseModel):
    """A summary of one input column, or of the targets.

    Args:
        name: the column's name in the data frame, or e.g. `x[:, 2]` without one.
        values: the distinct values, ascending; () if there are many, or one of them is too rare to be disclosed.
        shares: the fraction of the rows that has each value.
        quantiles: the 0.1, 0.5 and 0.9 quantiles; None if there are too few rows.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: Name
    values: Annotated[tuple[float, ...], Field(max_length=_MOST_VALUES)] = ()
    shares: Annotated[tuple[float, ...], Field(max_length=_MOST_VALUES)] = ()
    quantiles: Quantiles | None = None

    @property
    def frequent(self) -> tuple[float, ...]:
        """The values that occur in at least 5 % of the rows."""
        return tuple(value for value, share in zip(self.values, self.shares, strict=False) if share >= _OFTEN)


class Description(BaseModel):
    """A summary of a site's data, with which other sites can detect that theirs differ.

    Args:
        names: the data frame's column names, in order; () without a data frame.
        columns: summaries of the numeric input columns, and of `y`, the targets.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    names: Annotated[tuple[Name, ...], Field(max_length=MOST_COLUMNS)] = ()
    columns: Annotated[tuple[Column, ...], Field(max_length=MOST_COLUMNS + 2)] = ()


class Difference(NamedTuple):
    """A difference between the data of a site and those of others.

    Args:
        public: a description that may be shared: it names the column, but no value.
        problem: the description with the values, for the site itself.
        hint: what to do.
        how: the severity. "impossible": no model can be trained on both; "unlikely": almost certainly a mistake;
            "suspect": probably one; "odd": what different populations also show.
    """

    public: str
    problem: str
    hint: str
    how: Literal["impossible", "unlikely", "suspect", "odd"]


def judge_by_rules(found: Sequence[Difference], rules: ReleaseRules, is_study: bool) -> list[Difference]:
    """Return differences with their severity in a run.

    A study admits suspect data, since its own checks judge them and follow `accept`. So does a run from before 0.10.
    """
    admits = is_study or rules.before_0_10
    return [each._replace(how="odd") if each.how == "suspect" and admits else each for each in found]


def describe(data: Data, rows: Tensor | None = None, *, shared: bool = True) -> Description | None:
    """Summarize data column by column; None if there are too many columns, or the data can't be read.

    Args:
        rows: (n,), indices of the rows to describe; None: all.
        shared: whether the description is for other sites, so that rare values are left out.
    """
    names = tuple(data.columns or ())
    if len(names) > MOST_COLUMNS or any(len(each) > 200 for each in names):
        return None
    rows = torch.arange(len(data)) if rows is None else rows
    if not data.in_memory:
        rows = rows[:: max(1, len(rows) // _READ)][:_READ]
    try:
        if data._is_ragged:  # tokens are not described
            x, y = None, data.y[rows]
        else:
            x, y = data.take(rows, Rand(0), ("description",))
    except Exception:  # of a user's data set; the training reports it
        return None
    least = LEAST_OF_VALUE if shared else 1
    origins = select_origins(data.origins, rows)
    found = list[Column]()
    if isinstance(x, Tensor) and not x.is_complex() and (names or x.is_floating_point() or x.dim() > 2):
        if x.dim() == 2 and x.shape[1] <= MOST_COLUMNS:
            every = max(1, x.numel() // _ENTRIES)
            titles = names or [f"x[:, {place}]" for place in range(x.shape[1])]
            for name, numbers in zip(titles, x.T, strict=False):
                found.append(_summarize_column(name, _coarsen(name, numbers, origins)[::every], least))
        if not names and len(rows) >= LEAST:
            entries = x.reshape(-1)[:: max(1, x.numel() // _ENTRIES)]
            found.append(Column(name="x", quantiles=_quantiles(entries[entries != 0])))
    if isinstance(y, Tensor) and y.shape[1:].numel() == 1 and not y.is_complex():
        found.append(_summarize_column("y", _coarsen("y", y.reshape(-1), origins), least))
    return Description(names=names, columns=tuple(found))


def _coarsen(name: str, numbers: Tensor, origins: Tensor | None) -> Tensor:
    """Return a column (n,); at a site with rules, a stand-in without the values of a few people."""
    stand_ins = find_stand_ins(origins, len(numbers))
    if stand_ins is None:
        return numbers
    return torch.from_numpy(stand_ins.coarsen_numbers(name, numbers.double().numpy(force=True)))


def _summarize_column(name: str, numbers: Tensor, least: int) -> Column:
    """Summarize a column by its quantiles.

    If it has few values, with at least `least` rows each, their frequencies are included.
    """
    numbers = numbers[numbers.isfinite()].double()
    values, counts = numbers.unique(return_counts=True)
    if not 0 < len(values) <= _MOST_VALUES or int(counts.min()) < least:
        return Column(name=name, quantiles=_quantiles(numbers))
    shares = tuple(map(_round_to_two_digits, (counts / len(numbers)).tolist()))
    return Column(name=name, values=tuple(values.tolist()), shares=shares, quantiles=_quantiles(numbers))


def _quantiles(numbers: Tensor) -> Quantiles | None:
    """Return the 0.1, 0.5 and 0.9 quantiles, rounded to two digits; None if there are too few finite values."""
    numbers = numbers[numbers.isfinite()].double().sort().values
    if len(numbers) < LEAST:
        return None
    low, middle, high = (
        _round_to_two_digits(float(numbers[int(share * (len(numbers) - 1))])) for share in (0.1, 0.5, 0.9)
    )
    return low, middle, high


def _round_to_two_digits(number: float) -> float:
    """Round a number to two significant digits."""
    return float(f"{number:.2g}")


def differences(own: Description, others: Description, *, tells_counts: bool = True) -> list[Difference]:
    """Compare a site's data with other sites', and return the differences too large for sampling variation.

    Args:
        tells_counts: whether the public text has the number of further columns, which may be that of categories.
    """
    if own.names and others.names and (found := _compare_column_names(own.names, others.names, tells_counts)):
        return [found]
    known = {_normalize_name(each.name): each for each in others.columns}
    pairs = [(each, known[_normalize_name(each.name)]) for each in own.columns if _normalize_name(each.name) in known]
    return [found for mine, theirs in pairs if (found := _compare_codes(mine, theirs) or _compare_scale(mine, theirs))]


def _normalize_name(name: str) -> str:
    """Strip surrounding whitespace from a name, and convert the name to lower case."""
    return name.strip().lower()


def _compare_column_names(own: Sequence[str], others: Sequence[str], tells_counts: bool) -> Difference | None:
    """Return a `Difference` if this site's table has missing, extra or reordered columns; else None."""
    mine, theirs = [_normalize_name(each) for each in own], [_normalize_name(each) for each in others]
    missing = [name for name in others if _normalize_name(name) not in mine]
    further = [name for name in own if _normalize_name(name) not in theirs]
    parts, public = [], []
    if missing:
        parts.append(f"it lacks {_format_names(missing)}")
        public.append(parts[0])
    if further:  # their names may be categories, and so say what a row holds
        parts.append(f"it has {_format_names(further)}, which the others lack")
        if tells_counts:
            public.append(f"it has {len(further)} column{'s'[: len(further) != 1]} that the others lack")
        else:
            public.append("it has columns that the others lack")
    if parts:
        hint = "give the table the others' columns, with 0 for a category that no row has: table.reindex(columns=...)"
        return Difference(
            f"its table has other columns: {'; '.join(public)}",
            f"the table has other columns: {'; '.join(parts)}",
            hint,
            "impossible",
        )
    place = next((place for place, pair in enumerate(zip(mine, theirs, strict=False)) if pair[0] != pair[1]), None)
    if place is None:
        return None
    order = f"columns in another order: number {place + 1} is"
    return Difference(
        f"its table has {order} not `{others[place]}`",
        f"the table has {order} `{own[place]}`, not `{others[place]}`",
        "let the task select the columns by their names",
        "impossible",
    )


def _compare_codes(own: Column, others: Column) -> Difference | None:
    """Return a `Difference` if a column uses other codes than at the other sites; merely lacking a code is fine."""
    unknown, missing = set(own.frequent) - set(others.values), set(others.frequent) - set(own.values)
    if not others.values or not unknown or (own.name != "y" and len(own.frequent) != len(others.frequent)):
        return None
    if own.name != "y" and not missing:
        return None
    text = f"`{own.name}` has the values {_format_numbers(own.values)} here, but {_format_numbers(others.values)} there"
    return Difference(
        f"`{own.name}` has other values",
        text,
        "use the same codes as the other sites",
        "unlikely" if missing else "odd",
    )


def _compare_scale(own: Column, others: Column) -> Difference | None:
    """Return a `Difference` if a column's quantiles suggest another unit: all scaled by one factor, or far apart."""
    if own.quantiles is None or others.quantiles is None:
        return None
    (low, _, high), (their_low, _, their_high) = own.quantiles, others.quantiles
    widths = high - low, their_high - their_low
    if not min(widths) > 0:  # a constant, such as the number of the site
        return None
    is_far = max(low - their_high, their_low - high) > max(widths)
    is_proportional = estimate_unit_factor(own.quantiles, others.quantiles) is not None
    if not is_far and not is_proportional:
        return None
    text = (
        f"most values of `{own.name}` are from {low:g} to {high:g} here, but from {their_low:g} to {their_high:g} there"
    )
    factor = _magnitude(own.quantiles) / _magnitude(others.quantiles)
    found = Difference(f"`{own.name}` has a different scale", text, "use the unit of the others", "unlikely")
    if max(factor, 1 / factor) >= OTHER_UNIT:
        return found
    return found._replace(how="suspect" if is_proportional else "odd")


def estimate_unit_factor(own: Quantiles, others: Quantiles) -> float | None:
    """Return the factor by which a site's quantiles exceed the others' if it suggests a different unit; else None.

    Args:
        own: this site's quantiles; like the others', they must not all be equal.
    """
    ratios = [mine / theirs if mine * theirs > 0 else math.nan for mine, theirs in zip(own, others, strict=True)]
    factor = _magnitude(own) / _magnitude(others)
    size = max(factor, 1 / factor)
    return factor if size > _SUSPICIOUS and max(ratios) <= (2 if size > OTHER_UNIT else 1.25) * min(ratios) else None


def _magnitude(quantiles: Quantiles) -> float:
    """Return the largest absolute value among the quantiles."""
    return max(-quantiles[0], quantiles[-1])


def _format_numbers(values: Sequence[float]) -> str:
    """Join the first few numbers with commas, adding the total count if some are omitted."""
    more = f", ... ({len(values)} values)" if len(values) > _SHOWN else ""
    return ", ".join(f"{each:g}" for each in values[:_SHOWN]) + more


def _format_names(names: Sequence[str]) -> str:
    """Join the first few names in backticks with commas, adding the number of omitted names."""
    more = f" and {len(names) - _SHOWN} others" if len(names) > _SHOWN else ""
    return ", ".join(f"`{each}`" for each in names[:_SHOWN]) + more
