"""Describes how each column of a table was interpreted, so that its owner can correct it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import date, timedelta
from typing import Any, NamedTuple

import numpy as np

from quorate.tasks.columns.encoding import holds_quantities
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate.column_settings import ColumnSettings

_SHOWN = 4  # categories or examples


class Described(NamedTuple):
    """A human-readable summary of a column.

    Args:
        values: range and median, categories with their percentages, or example values.
        missing: number of rows without a value.
    """

    name: str
    kind: str
    values: str
    missing: int
    note: str


def describe_column(column: Column) -> Described:
    """Summarize a column's kind, typical values and number of missing values."""
    present = column.values.drop_nulls()
    missing, text = present.len(), ""
    if column.kind in ("number", "date") and len(present):
        least, middle, most = np.quantile(present.to_numpy(), [0.0, 0.5, 1.0], method="nearest").tolist()
        shown = [format_day(each) if column.kind == "date" else f"{each:.6g}" for each in (least, most, middle)]
        text = f"{shown[0]} to {shown[1]}{f' {column.unit}' if column.unit else ''}, median {shown[2]}"
    elif column.kind == "category":
        counts = present.value_counts(sort=True)
        shares = zip(counts[present.name].to_list()[:_SHOWN], counts["count"].to_list(), strict=False)
        text = ", ".join(f"{name} {count / len(present):.0%}" for name, count in shares)
        text += f" and {len(counts) - _SHOWN} others" if len(counts) > _SHOWN else ""
    elif len(present):
        text = ", ".join(str(each)[:20] for each in present.head(_SHOWN - 1))
    note = "; ".join(filter(None, (column._labels, *column._assumptions, column.note)))
    return Described(column.name, column.kind, text, len(column.values) - missing, note)


def site_file(columns: Iterable[Column], known: Mapping[str, ColumnSettings]) -> dict[str, Any]:
    """Return the contents of a site's column settings file: the `known` settings, plus the inferred kinds and units."""
    found = {}
    for each in columns:
        own = known.get(each.name, ColumnSettings())
        written = own.model_dump(mode="json", exclude_defaults=True, by_alias=True)
        # `kind = "category"` would tell the spellings apart that were read as one.
        kind = {} if each.kind == "category" and " as `" in each.note else {"kind": each.kind}
        if each.kind == "number" and not each.exact and not holds_quantities(each):
            kind = {}  # as a target, the column would no longer hold classes
        found[each.name] = {**kind, **({"unit": each.unit} if each.unit else {}), **written}
    return {"columns": found}


def format_day(days: float) -> str:
    """Format a number of days since 1970 as an ISO date, if it is within the years 1 to 9999."""
    try:
        return (date(1970, 1, 1) + timedelta(days=days // 1)).isoformat()
    except (OverflowError, ValueError):
        return "after 9999" if days > 0 else "before the year 1"
