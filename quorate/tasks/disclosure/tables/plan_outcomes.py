"""Reads all outcomes of a plan, since each of its studies is screened with all of them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.conditions import parse_conditions
from quorate.tasks.columns.encoding import as_text, format_value, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.disclosure.tables.plan import AnalysisPlan, PlanOutcomes, get_target
from quorate.tasks.disclosure.tables.site_checks import blank_excluded
from quorate.tasks.formula.terms import Atom
from quorate.tasks.records import Floats, TaskRecords


def list_outcomes(plan: AnalysisPlan) -> dict[Atom, bool]:
    """Return the different outcomes, each with whether it is only the event of `Surv()`."""
    found = dict[Atom, bool]()
    for each in plan.formulas:
        found[each.outcome] = found.get(each.outcome, True) and bool(each.time)
    return found


def require_readable(plan: AnalysisPlan, columns: ByName[Column]) -> None:
    """Raise `DataError` if a plan has several outcomes, and the event of one is not known without the other sites."""
    for name in map(get_target, plan.formulas):
        if len(plan.outcomes) > 1 and name not in plan.events and columns[name].kind not in ("number", "date"):
            raise DataError(
                f"the plan has several outcomes, and does not say which class of `{name}` is the event",
                f'events = {{{name} = "..."}} in [plan]',
            )


def add_outcomes(
    records: TaskRecords, plan: AnalysisPlan, columns: ByName[Column], unfiltered: ByName[Column] | None
) -> TaskRecords:
    """Return a study's records with all outcomes of its plan, if it has several.

    Args:
        columns: The selected rows. In a plan, these are exactly the training rows.
        unfiltered: All rows of the table, at a site with rules.
    """
    if len(plan.outcomes) == 1:
        return records
    if len(records.train) != len(columns[plan.columns[0]].values) or records._facts is None:
        raise DataError("a study of a plan must fit all of the plan's rows", "leave out `test` and `features`")
    table = columns
    people = records.train.person
    if unfiltered is not None:
        conditions = parse_conditions(plan.rows)
        table = ByName({name: blank_excluded(unfiltered[name], conditions) for name in plan.columns})
        people = records._facts.person
    of_rows = _read_outcomes(plan, columns)
    of_table = _read_outcomes(plan, table)
    for own, whole in zip(of_rows.T, of_table.T, strict=True):
        codes = np.unique(whole[np.isfinite(whole)])
        if len(codes) <= 2 and not np.isin(codes, (0, 1)).all():
            own[:] = np.sign(own - codes[0])
            whole[:] = np.sign(whole - codes[0])
    predictors = enumerate(records.schema.predictors)
    numbers = {index: table[each.name].values.to_numpy() for index, each in predictors if not each.categories}

    values = records.train.values.copy()
    for each in plan.formulas:
        if each.entry:  # a row that is never at risk is incomplete for this outcome, and so must be for the others
            values[(columns[each.entry].values >= columns[each.time].values).to_numpy()] = np.nan
    train = replace(records.train, values=values)
    return replace(records, train=train, _outcomes=PlanOutcomes(of_rows, of_table, numbers, people))


def _read_outcomes(plan: AnalysisPlan, columns: ByName[Column]) -> Floats:
    times = dict.fromkeys(name for each in plan.formulas for name in (each.time, each.entry) if name)
    outcomes = [_read_outcome(plan, each, columns) for each in list_outcomes(plan)]
    return np.column_stack([*outcomes, *(columns[name].values.to_numpy() for name in times)])


def _read_outcome(plan: AnalysisPlan, outcome: Atom, columns: ByName[Column]) -> Floats:
    name = outcome.expression.columns[0]
    if name in plan.events:
        is_event = lookup_indices(as_text(columns[name]), {format_value(plan.events[name]): 1}, 0)
        return is_event.to_numpy().astype(np.float64)
    return outcome.expression.compute({name: torch.tensor(columns[name].values.to_numpy())}).numpy()
