"""Finds the columns of a study that single out a few of one site's people, alone or in combination.

A person's leverage among the rows of all sites is at most that among their own site's. So a site can judge this alone.
"""

from __future__ import annotations

import numpy as np

from quorate.statistics import Disclosure
from quorate.statistics.disclosure.answers.cells import mark_numbers
from quorate.statistics.disclosure.screening.scope import Scope
from quorate.statistics.inputs.recoding import Recoding
from quorate.tasks.people.counting import (
    Mask,
    count_people,
    count_people_by_cell,
    count_people_in,
    number_cells,
)
from quorate.tasks.people.identities import get_people
from quorate.tasks.people.leverage import find_isolating_columns
from quorate.tasks.records import Floats, Integers, Records


def find_isolating_variables(scope: Scope, recoding: Recoding, records: Records, limits: Disclosure) -> set[int]:
    """Return variables without which no combination singles anybody out.

    The p predictors have their indices, the target has p, and the time p + 1. Of a combination, the last predictor is
    returned. Combinations are not searched among so few people that any of them could be singled out.
    """
    people = get_people(records)
    columns = _build_columns(scope, recoding, records)
    found = {index for index, each in columns.items() if _find_combination({index: each}, people, limits)}
    if not has_enough_people(recoding, records, limits):
        return found
    target = len(scope.schema.predictors)
    remaining = {index: each for index, each in columns.items() if index not in found}
    while remaining:
        involved = _find_combination(remaining, people, limits)
        if not involved:
            break
        blamed = max(involved - {target, target + 1}, default=max(involved))
        found.add(blamed)
        del remaining[blamed]
    return found


def has_isolating_terms(scope: Scope, recoding: Recoding, records: Records, limits: Disclosure) -> bool:
    """Return whether a combination with the functions and interactions of a formula singles somebody out."""
    if scope.terms is None or scope.design is None:
        return False
    added = scope.terms.build_columns(records)
    if scope.design._outcome is not None:
        added.append(scope.design.read_outcome(records)[:, None])
    columns = _build_columns(scope, recoding, records)
    after_time = len(scope.schema.predictors) + 2
    columns |= dict(enumerate(added, after_time))
    people = get_people(records)
    if not added or not _find_combination(columns, people, limits):
        return False

    # A cell of an interaction of categories may be small here, since other tests ensure its pooled size. Its people
    # are then judged without that term, and all others with it.
    in_small_cell = np.zeros(len(records), dtype=bool)
    without_terms = dict(columns)
    for index, predictors in enumerate(scope.terms.list_crossed_predictors(), after_time):
        is_small = _mark_small_cells(scope, records, predictors, limits.min_cell)
        if is_small.any():
            in_small_cell |= is_small
            del without_terms[index]
    if not in_small_cell.any() or _find_combination(without_terms, people, limits):
        return True
    of_others = {index: each[~in_small_cell] for index, each in columns.items()}
    return bool(_find_combination(of_others, people[~in_small_cell], limits))


def _mark_small_cells(scope: Scope, records: Records, predictors: list[int], min_cell: int) -> Mask:
    """Return the complete rows (n,) whose values of some predictors few people share; none if one is a measurement."""
    is_small = np.zeros(len(records), dtype=bool)
    is_complete = np.isfinite(records.values).all(axis=1)
    values = records.values[is_complete]
    numbers = [index for index in predictors if not scope.schema.predictors[index].categories]
    if not predictors or not len(values) or any(len(np.unique(values[:, index])) > 2 for index in numbers):
        return is_small
    cells = number_cells(*values.T[predictors])
    sizes = count_people_by_cell(get_people(records)[is_complete], cells, int(cells.max()) + 1)
    is_small[is_complete] = sizes[cells] < min_cell
    return is_small


def has_enough_people(recoding: Recoding, records: Records, limits: Disclosure) -> bool:
    """Return whether some rows have more people than a model's terms and a cell together."""
    return count_people(get_people(records)) > recoding.count_terms() + limits.min_cell


def _build_columns(scope: Scope, recoding: Recoding, records: Records) -> dict[int, Floats]:
    """Return the columns (n, k) of each variable in the study's sums; NaN where a value is missing."""
    schema = scope.schema
    columns = {}
    for index, variable in enumerate(schema.predictors):
        if recoding.is_dropped(index):
            continue
        values = records.values[:, [index]]
        if variable.categories:
            values = np.where(np.isnan(values), np.nan, values == recoding.list_kept(index))
        columns[index] = values
    target = len(schema.predictors)
    if not schema.target.categories:
        columns[target] = records.target[:, None]
    elif scope.design is not None and scope.classes > 2:
        columns[target] = scope.design.read_outcome(records)[:, None]
    if schema.time is not None:
        columns[target + 1] = records.time[:, None]
    if schema.time is not None and scope.design is not None and scope.design.family == "poisson":
        # The likelihood sums the products of the counts with this offset.
        exposure = records.time - np.nan_to_num(records.entry)
        columns[target + 1] = np.column_stack([records.time, np.log(np.where(exposure > 0, exposure, np.nan))])
    return columns


def _find_combination(columns: dict[int, Floats], people: Integers, limits: Disclosure) -> set[int]:
    """Return the variables of a combination that singles out a few of the people who have all of them."""
    matrix = np.hstack(list(columns.values()))
    variable = np.repeat(list(columns), [each.shape[1] for each in columns.values()])
    is_complete = np.isfinite(matrix).all(axis=1)
    if not is_complete.any():
        return set()
    matrix = matrix[is_complete]
    people = people[is_complete]
    added = _stand_in_for_other_sites(matrix, variable, people, limits.min_cell)
    everybody = np.append(people, people.max() + 1 + np.arange(len(added)))
    # At a small site, several columns nearly fit all but a few people by chance. As many may share two categories.
    exact_from = max(3, limits.min_pair) if len(columns) > 1 else None
    matrix = np.vstack([matrix, added])
    found = find_isolating_columns(matrix, everybody, limits.min_cell, limits.max_leverage, exact_from)
    return set(variable[found].tolist())


def _stand_in_for_other_sites(matrix: Floats, variable: Integers, people: Integers, min_cell: int) -> Floats:
    """Return rows (m, d) that fill the cells which are small here, since other tests ensure their pooled size.

    In all other variables, the rows have the mean, which keeps every linear relation between these.
    """
    added = [matrix[:0]]
    mean = matrix.mean(axis=0)
    for column, values in enumerate(matrix.T):
        cells = mark_numbers(values, values)
        in_small_cell = cells[:, count_people_in(people, cells) < min_cell].any(axis=1)
        rows = np.where(variable == variable[column], matrix[in_small_cell], mean)
        added.append(np.repeat(rows, min_cell, axis=0))
    return np.vstack(added)
