"""Values for which a formula is undefined, such as the 0 of `log(x)` or a negative time, at a site with rules.

If one such value made the site refuse, an analyst could search for it with shifts, breaks or conditions. So only values
that many people share are refused. The others count as missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import polars as pl
import torch

from quorate.tasks.columns import ByName
from quorate.tasks.columns.conditions import Condition
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import DataGate
from quorate.tasks.disclosure.tables.site_checks import blank_excluded
from quorate.tasks.formula.terms import Atom, Expression, Formula
from quorate.tasks.records import Floats, Integers


def list_checked_atoms(formulas: Sequence[Formula], time: str = "", entry: str = "") -> list[Atom]:
    """Return the atoms of formulas, and square roots that are undefined for a negative time or a late entry."""
    atoms = [atom for each in formulas for atom in (each.outcome, *each.atoms)]
    for names in [(time, entry), *((each.time, each.entry) for each in formulas)]:
        durations = [Expression("column", column=name) for name in names if name]
        if len(durations) == 2:
            durations.append(Expression("Sub", tuple(durations)))
        atoms += [Atom(names[0], Expression("sqrt", (each,))) for each in durations]
    return atoms


def blank_undefined(
    gate: DataGate, atoms: Sequence[Atom], columns: ByName[Column], conditions: Sequence[Condition]
) -> ByName[Column]:
    """Return the whole table without its undefined values; unchanged, to be refused, if one of them is frequent."""
    found = ByName(columns)
    conditioned = ByName({each.column: each for each in conditions if each.test != "missing"})
    for atom in dict.fromkeys(atoms):
        names = atom.expression.columns
        if atom.column or any(columns[name].kind not in ("number", "date") for name in names):
            continue
        numbers = {name: torch.tensor(blank_excluded(columns[name], conditions).values.to_numpy()) for name in names}
        rows = np.flatnonzero(atom.find_undefined(numbers).numpy())
        if not len(rows):
            continue
        column = columns[names[0]]
        values = numbers[names[0]].numpy()[rows]
        groupings = [values]
        if not any(map(conditioned.has, names)):  # a condition could divide these larger groups anywhere
            groupings.append(np.zeros(len(rows)) if len(names) > 1 else _find_undefined_bins(atom, values))
        if any(_has_large_group(gate, column, rows, groups) for groups in groupings):
            return columns
        name = found.resolve_name(names[0])
        found[name] = replace(column, values=found[name].values.clone().scatter(rows, None))
    return found


def _find_undefined_bins(atom: Atom, values: Floats) -> Floats:
    """Return each value's bin between two powers of two; NaN unless the atom is undefined at both ends of it."""
    outer = np.ldexp(np.sign(values), np.frexp(values)[1])
    (name,) = atom.expression.columns
    ends = [atom.find_undefined({name: torch.tensor(each)}).numpy() for each in (outer, outer / 2)]
    return np.where(np.all(ends, axis=0), outer, np.nan)


def _has_large_group(gate: DataGate, column: Column, rows: Integers, groups: Floats) -> bool:
    """Return whether one of the groups (k,) of some rows (k,) has enough people; NaN is no group."""
    least = gate.rules.group_size
    distinct, sizes = np.unique(groups[~np.isnan(groups)], return_counts=True)
    members = (column.take(pl.Series(rows[groups == each])) for each in distinct[sizes >= least])
    return any(gate.count_people_in_rows({column.name: each}) >= least for each in members)
