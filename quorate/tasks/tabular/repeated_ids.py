"""Finds the column that identifies people with several rows, if the recipe has no `group`.

With one person's rows on both sides of a split, scores are too good, and if they count as several people, intervals are
too narrow. A column whose name says that it identifies people becomes the `group`. For one that only looks like ids,
the user decides, unless rows with the same value have no more similar outcomes than other rows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import polars as pl

from quorate.core.errors import DataError
from quorate.core.warning_kinds import DataLimit, WarningText
from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import get_gate
from quorate.tasks.tabular.selection import Roles, Selection

_PEOPLE = "patient|person|participant|individual|proband|customer|student|mrn|usubjid|ssn|nhsnumber"
_OTHER_MEANINGS = "pat|pt|subject|subj|client|user|member|case|pid|eid"  # such as the prothrombin time, `pt`
_SUFFIX = "(id|key|nr|no|num|number|nummer|code|name)"
_PERSON = re.compile(f"({_PEOPLE}){_SUFFIX}?|({_OTHER_MEANINGS}){_SUFFIX}")
_MAYBE_PERSON = re.compile(_OTHER_MEANINGS)
_PLACES = "clinic|hospital|centre|center|site|facility|practice|ward|school|classroom|village|farm|herd|litter|cluster"
_CLUSTER = re.compile(f"({_PLACES}|doctor|physician|surgeon|therapist|teacher){_SUFFIX}?|(household|family){_SUFFIX}")
_ID = re.compile(r"(?i:^|[\W_])(?i:id|key|nr|uuid)$|[a-z](ID|Id|Nr)$")
_CODE = r"^\p{L}{1,8}[-_ ]?\d{3,}$"
_FEW = 20  # distinct values up to which a column may well hold categories
_FEW_PEOPLE = 5
_SAMPLE = 10_000  # rows that show whether a column looks like ids
_LEVEL = 0.01  # of the test that rows with the same id have similar outcomes
_INDEPENDENT = "if each row is a different person, write independent_rows = true in [task]"


class _Candidate(NamedTuple):
    """A column that looks like ids.

    Args:
        is_person: Whether its name says that it identifies people.
        is_id: Whether its name or `site.toml` says that it identifies something.
    """

    column: Column
    is_person: bool = False
    is_id: bool = False


def find_group(rows: Selection, roles: Roles) -> str:
    """Return the one column whose name says that it identifies people, if its values repeat; otherwise ""."""
    if not _is_checked(roles) or began_before_0_10() or roles._planned is not None:
        return ""
    names = [each.column.name for each in _list_repeating(rows.columns, rows.owner, roles) if each.is_person]
    is_filtered = any(normalize_name(each.column) in map(normalize_name, names) for each in roles.conditions)
    return names[0] if len(names) == 1 and not is_filtered else ""


def describe_found_group(name: str) -> str:
    """Return the note on the result of `find_group`."""
    return f"`{name}` repeats, so it is the `group`: a person's rows stay together, and count as one"


def require_known_people(rows: Selection, tested: Selection | None, roles: Roles) -> list[WarningText]:
    """Refuse a table in which people seem to have several rows, although nothing says which rows are one person's.

    Args:
        tested: The rows of the test files, in which the ids must not occur again either.

    Returns:
        The same as a warning for a run that began before 0.10, which keeps its split.

    Raises:
        DataError: With both lines that the recipe could have. It has no counts, since it may leave a site.
    """
    found = next(_list_problems(rows, tested, roles), None) if _is_checked(roles) else None
    if found is None:
        return []
    if began_before_0_10():
        return [DataLimit(f"{found.problem}; in a new run, {found.hint}")]
    raise found


def find_cluster_problem(rows: Selection, roles: Roles) -> DataError | None:
    """Return a regression's error if a predictor varies mainly between clusters, such as clinics, that it ignores.

    The coefficient then rests on the number of clusters, and not on that of the rows (Moulton, Journal of Econometrics
    32(3), 1986). A cluster must be told from a finer form of a predictor, such as the age behind an age group. So it
    needs a telling name, or else adjacent rows with similar outcomes.
    """
    if not _is_checked(roles) or began_before_0_10() or roles._planned is not None or not roles.predictors:
        return None
    columns = rows.unfiltered or rows.columns
    owner = rows.owner if rows.unfiltered is None else np.zeros(len(columns[roles.target].values), dtype=np.int64)
    predictors = [columns[name] for name in roles.predictors if columns.has(name)]
    taken = set(map(normalize_name, (roles.target, roles.owner, roles.time, roles.entry, *roles.predictors)))
    has_group = bool(find_group(rows, roles))  # whose rows are adjacent, too
    for name, column in columns.items():
        if normalize_name(name) in taken:
            continue
        is_named = _CLUSTER.fullmatch(_simplify(name)) is not None
        if not is_named and (has_group or not _has_similar_blocks(column, columns[roles.target], owner)):
            continue
        # Sites may number their clusters alike, and a predictor may also vary between sites.
        ids = pl.DataFrame({"owner": owner, "id": column.values})
        ids = ids.select(id=pl.struct("owner", "id").rank("dense"), owner=pl.lit(0))
        clusters = ids["id"].n_unique()
        if clusters <= max(len(np.unique(owner)), 2) or 2 * clusters > len(ids):
            continue
        if any(each.kind == "category" and each.values.n_unique() >= clusters for each in predictors):
            continue  # each cluster has its own coefficient
        for each in predictors:
            found = _correlate_within(ids, each)
            if found.value > 0.5 and found.p_value < _LEVEL:
                return DataError(
                    f"`{each.name}` varies mainly from one `{name}` to another. If the rows of one `{name}` have"
                    " similar outcomes, intervals would be too narrow",
                    f"write group = {json.dumps(name, ensure_ascii=False)} in [task]; if they don't, write"
                    " independent_rows = true there, or name the column of people as `group`",
                )
    return None


def _has_similar_blocks(column: Column, target: Column, owner: np.ndarray) -> bool:
    """Return whether the rows with each value of a column are mostly adjacent, and have similar outcomes."""
    if column.kind not in ("key", "number", "category") or column.values.has_nulls():
        return False
    ids = pl.DataFrame({"owner": owner, "id": column.values})
    blocks = len(ids.to_struct().rle())
    if blocks < _FEW_PEOPLE or 2 * blocks > len(ids) or blocks > 2 * ids.n_unique():
        return False
    found = _correlate_within(ids, target)
    return found.p_value < _LEVEL and found.value < 1  # a table may be sorted by another form of its outcome


def _is_checked(roles: Roles) -> bool:
    gate = get_gate()
    return not (roles.group or roles._are_independent or (gate is not None and gate.rules.person))


def _list_problems(rows: Selection, tested: Selection | None, roles: Roles) -> Iterator[DataError]:
    columns = rows.columns
    owner = rows.owner
    if rows.unfiltered is not None:  # otherwise, a refusal would tell whether a filter keeps one person
        columns = rows.unfiltered
        owner = np.zeros(len(columns[roles.target].values), dtype=np.int64)
    effect = "If a person has several rows, test scores would be too good, and intervals too narrow"
    for each in _list_repeating(columns, owner, roles):
        if each.is_person or _has_similar_rows(each, columns, owner, roles):
            yield DataError(f"`{each.column.name}` repeats. {effect}", _advise(each.column.name, roles))
    if tested is not None:
        test_columns = tested.unfiltered or tested.columns
        for each in _list_candidates(columns, roles):
            name = each.column.name
            is_counter = as_text(each.column).head(3).to_list() in (["0", "1", "2"], ["1", "2", "3"])
            has_ids = _is_named_person(name) or (not is_counter and _count_repeats(each.column, owner) == 0)
            if not has_ids or not test_columns.has(name):
                continue
            if as_text(test_columns[name]).is_in(as_text(each.column).drop_nulls().implode()).any():
                problem = f"`{name}` repeats: `test_file` has values that `file` has. {effect}"
                yield DataError(problem, _advise(name, roles))
    is_site = roles.owner.lower().startswith("client")  # which is this package's word for one
    are_people = _is_named_person(roles.owner) and not is_site
    if are_people and tested is None and _FEW_PEOPLE <= len(np.unique(owner)) < len(owner):
        problem = f"each `{roles.owner}` is an `owner`, whose rows count as different people. {effect}"
        yield DataError(problem, _advise(roles.owner, roles, " instead of `owner`"))


def _advise(name: str, roles: Roles, instead: str = "") -> str:
    setting = "group = {} in [task]" if roles._planned is None else "person = {} in [plan]"
    line = setting.format(json.dumps(name, ensure_ascii=False))
    return f"if `{name}` identifies people, write {line}{instead}; {_INDEPENDENT}"


def _list_repeating(columns: ByName[Column], owner: np.ndarray, roles: Roles) -> Iterator[_Candidate]:
    """Yield the candidates that repeat within an owner's rows. Without a telling name, a few repeats may be chance."""
    for each in _list_candidates(columns, roles):
        if _count_repeats(each.column, owner) >= (1 if each.is_id else max(2, len(owner) // 20)):
            yield each


def _count_repeats(column: Column, owner: np.ndarray) -> int:
    cells = pl.DataFrame({"owner": owner, "id": column.values}).drop_nulls()
    distinct = cells.n_unique() if owner.min() < owner.max() else cells["id"].n_unique()
    return len(cells) - distinct


def _list_candidates(columns: ByName[Column], roles: Roles) -> Iterator[_Candidate]:
    """Yield the columns that look like ids, and to which the recipe gives no role."""
    named = (roles.target, roles.owner, roles.time, roles.entry, *roles.predictors, *roles.categories)
    taken = set(map(normalize_name, named))
    for name, column in columns.items():
        if normalize_name(name) not in taken and (found := _judge_column(column, columns[roles.target])):
            yield found


def _judge_column(column: Column, target: Column) -> _Candidate | None:
    if column.kind not in ("key", "number", "category"):
        return None
    values = column.values.head(_SAMPLE).drop_nulls()
    if column.kind == "number" and not (values == values.floor()).all():
        return None
    distinct = values.n_unique()
    if distinct < _FEW_PEOPLE:
        return None
    word = _simplify(column.name)
    if _is_named_person(column.name) or (word == "id" and distinct > _FEW):
        return _Candidate(column, is_person=True, is_id=True)
    is_adjacent = len(values) >= 2 * distinct and len(values.rle()) == distinct
    is_declared = column.kind == "key" and not column.note
    if is_declared or (is_adjacent and _MAYBE_PERSON.fullmatch(word)):
        return _Candidate(column, is_id=True)
    if distinct <= _FEW:
        return None
    if _ID.search(column.name):
        return _Candidate(column, is_id=True)
    is_code = column.kind == "key" or (column.kind == "category" and values.str.contains(_CODE).all())
    if is_code or _MAYBE_PERSON.fullmatch(word):
        return _Candidate(column)
    # Without such a name or form, ids show in adjacent rows that all have the same outcome.
    cells = pl.DataFrame({"id": column.values.head(_SAMPLE), "target": target.values.head(_SAMPLE)}).drop_nulls()
    return _Candidate(column) if is_adjacent and cells.n_unique() == cells["id"].n_unique() else None


def _simplify(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


def _is_named_person(name: str) -> bool:
    return _PERSON.fullmatch(_simplify(name)) is not None


def _has_similar_rows(candidate: _Candidate, columns: ByName[Column], owner: np.ndarray, roles: Roles) -> bool:
    """Return whether rows with the same value have similar outcomes, as those of one person have.

    So have rows with the same diagnosis. Unless the column is known to hold ids, its rows must also share a trait: some
    column, such as the age, must vary more between its values than within them.
    """
    ids = pl.DataFrame({"owner": owner, "id": candidate.column.values})
    outcomes = [columns[name] for name in (roles.target, roles.time) if name]
    if not any(_correlate_within(ids, each).p_value < _LEVEL for each in outcomes):
        return False
    others = (each for each in columns.values() if each.name != candidate.column.name)
    traits = (_correlate_within(ids, each) for each in others if each.kind in ("number", "date", "category"))
    return candidate.is_id or any(each.value > 0.5 and each.p_value < _LEVEL for each in traits)


class _Correlation(NamedTuple):
    value: float = 0.0
    p_value: float = 1.0


def _correlate_within(ids: pl.DataFrame, column: Column) -> _Correlation:
    """Return the intraclass correlation of a column's ranks within ids, by a one-way analysis of variance per owner."""
    from scipy.special import fdtrc  # which takes time, and is rarely needed

    cells = ids.with_columns(value=column.values.rank()).drop_nulls()
    value = pl.col("value")
    groups = len(cells.select("owner", "id").unique())
    between_df = groups - cells["owner"].n_unique()
    within_df = len(cells) - groups
    if between_df < 1 or within_df < 1:
        return _Correlation()
    between, within = cells.select(
        between=((value.mean().over("owner", "id") - value.mean().over("owner")) ** 2).sum() / between_df,
        within=((value - value.mean().over("owner", "id")) ** 2).sum() / within_df,
    ).row(0)
    if not between:
        return _Correlation()
    correlation = (between - within) / (between + (len(cells) / groups - 1) * within)
    return _Correlation(correlation, float(fdtrc(between_df, within_df, between / within)) if within else 0.0)
