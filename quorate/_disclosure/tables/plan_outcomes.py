"""Reads all outcomes of a plan, since each of its studies is screened with all of them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch

from quorate._disclosure.tables.plan import AnalysisPlan, get_target
from quorate.core.errors import DataError
from quorate.tasks._formula.terms import Atom
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import as_text, format_value, lookup_indices
from quorate.tasks.columns.kinds import Column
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


def add_outcomes(records: TaskRecords, plan: AnalysisPlan, columns: ByName[Column]) -> TaskRecords:
    """Return a study's records with the values of `list_outcomes`, followed by all times.

    Args:
        columns: The selected rows. In a plan, these are exactly the training rows.
    """
    if len(plan.outcomes) == 1:
        return records
    if len(records.train) != len(columns[plan.columns[0]].values):
        raise DataError("a study of a plan must fit all of the plan's rows", "leave out `test` and `features`")
    times = {
        name: columns[name].values.to_numpy() for each in plan.formulas for name in (each.time, each.entry) if name
    }
    outcomes = [_read_outcome(plan, each, columns) for each in list_outcomes(plan)]
    values = records.train.values.copy()
    for each in plan.formulas:
        if each.entry:  # a row that is never at risk is incomplete for this outcome, and so must be for the others
            values[times[each.entry] >= times[each.time]] = np.nan
    train = replace(records.train, values=values)
    return replace(records, train=train, _outcomes=np.column_stack([*outcomes, *times.values()]))


def _read_outcome(plan: AnalysisPlan, outcome: Atom, columns: ByName[Column]) -> Floats:
    name = outcome.expression.columns[0]
    if name in plan.events:
        is_event = lookup_indices(as_text(columns[name]), {format_value(plan.events[name]): 1}, 0)
        return is_event.to_numpy().astype(np.float64)
    return outcome.expression.compute({name: torch.tensor(columns[name].values.to_numpy())}).numpy()
