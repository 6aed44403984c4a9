"""Gives a column the unit that it has in other files, at other sites, or in a model's training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.conversions import choose_unit, convert_numbers, is_convertible, is_same_unit
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import get_gate
from quorate.tasks.data_gate.column_rules import SITE
from quorate.tasks.data_gate.column_settings import setting_hint
from quorate.tasks.readers.lines import excerpt


def suggest_conversion(name: str, found: str, wanted: str, where: str) -> str:
    """Return the setting with which a table's owner converts a column."""
    if is_convertible(found, wanted):
        return setting_hint(f'unit = "{wanted}"', name, where)
    setting = setting_hint(f'factor = ... and unit = "{wanted}"', name, where)
    return f"{setting}; if both units mean the same, the factor is 1"


def convert_column(column: Column, unit: str, elsewhere: str, where: str = SITE) -> Column:
    """Return a column in a unit; unchanged if either unit is not stated.

    Args:
        elsewhere: Where the column has that unit, such as "in the training".
        where: The settings file, for the hint.

    Raises:
        DataError: If the conversion is unknown.
    """
    own = column._value_unit
    if not own or not unit or is_same_unit(own, unit):
        return column
    if not is_convertible(own, unit):
        raise DataError(
            f"`{column.name}` has the unit {excerpt(own)}, but {excerpt(unit)} {elsewhere}, and no conversion is known",
            suggest_conversion(column.name, own, unit, where),
        )
    written = unit if column._written_unit and column._factor == 1 else column._written_unit
    values = convert_numbers(column.values, own, unit)
    return replace(column, values=values, unit=unit, _value_unit=unit, _written_unit=written)


def convert_columns(columns: ByName[Column], units: Mapping[str, str], elsewhere: str) -> ByName[Column]:
    """Return a table with some columns in the given units; see `convert_column`."""
    found = ByName(columns)
    for name in filter(columns.has, units):
        found[columns.resolve_name(name)] = convert_column(columns[name], units[name], elsewhere)
    return found


def unite_units(parts: Sequence[Column], paths: Sequence[Path], given: str, site: str) -> tuple[list[Column], str]:
    """Return the files' parts of one column in one unit, and a note if some were converted.

    Args:
        given: The unit of the model's feature; "" for the unit of most files.

    Raises:
        DataError: If a conversion is unknown, or if one `factor` applies to different units.
    """
    name = parts[0].name
    _require_one_unit_per_factor(parts, paths, site)
    unit = given or choose_unit(each._value_unit for each in parts)
    if not unit:
        return list(parts), ""
    others = list(dict.fromkeys(own for each in parts if (own := each._value_unit) and not is_same_unit(own, unit)))
    gate = get_gate()
    if given and others and gate is not None and gate.rules.group_size > 1:
        # Another unit moves the limits of `rows` and of formulas, which the site's operator has approved.
        raise DataError(
            f"`{name}` has the unit {excerpt(others[0])}, but the study needs {excerpt(unit)}",
            suggest_conversion(name, others[0], unit, site),
        )
    elsewhere = "in the model's `features`" if given else "in other files"
    converted = [
        replace(convert_column(each, unit, elsewhere, f"a {site} that applies only to `{path}`"), _value_unit=unit)
        for each, path in zip(parts, paths, strict=True)
    ]
    return converted, f"converted `{name}` from {' and '.join(others)} to {unit}" if others else ""


def _require_one_unit_per_factor(parts: Sequence[Column], paths: Sequence[Path], site: str) -> None:
    first = dict[float, str]()
    for column, path in zip(parts, paths, strict=True):
        if column._factor == 1 or not column._written_unit:
            continue
        known = first.setdefault(column._factor, column._written_unit)
        if not is_same_unit(known, column._written_unit):
            raise DataError(
                f"`{column.name}` has the unit {excerpt(known)} in one file and {excerpt(column._written_unit)} in"
                f" `{path}`, but the same `factor`",
                f"remove the `factor`, or give each folder of files with one unit a {site} of its own",
            )
