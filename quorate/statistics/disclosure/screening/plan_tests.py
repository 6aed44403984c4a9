"""The screening of a study within an analysis plan, which no site compares with the plan's other studies.

So each study is tested with all terms and all outcomes of the plan, on all its people. That gives each the same
recoding. A subgroup has further tests, which change no recoding: its model must pass for each value of the subgroup's
column, since the sums of all people minus those of one subgroup are the sums of the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations

import numpy as np

from quorate.core.errors import RecipeError, suggestion
from quorate.privacy.threshold_tests import Counts
from quorate.statistics import Site
from quorate.statistics.disclosure.answers.cells import mark_cells, mark_numbers
from quorate.statistics.disclosure.screening.counting import count_for_tests
from quorate.statistics.disclosure.screening.isolation import (
    _find_combination,
    find_isolating_variables,
    has_isolating_terms,
)
from quorate.statistics.disclosure.screening.scope import _CELL_STEPS, _PAIR_STEPS, CELLS, Scope, Tests
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.tasks.columns.encoding import format_value
from quorate.tasks.disclosure.tables.plan import PlannedStudy
from quorate.tasks.disclosure.tables.plan_outcomes import list_outcomes
from quorate.tasks.formula.matrix import Matrix
from quorate.tasks.formula.terms import Atom
from quorate.tasks.people.counting import Mask, count_people, count_shared_people
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Records

SUBGROUP = "subgroup_"
"""The prefix of the tests in subgroups."""
_OF_EVERYBODY = "tails"  # tested in no subgroup, as in no category of an interaction, which has the same sums


def build_scope(design: Design, models: Models, has_table_by_group: bool = False) -> Scope:
    """Return the scope of a regression; raise `RecipeError` if its plan does not fit the columns."""
    schema = design.schema
    if schema._planned is None:
        return Scope(schema, design.sites, design, models, has_table_by_group=has_table_by_group)
    if design.family == "poisson" and schema.time is not None and schema.entry is None:
        criterion = schema._planned.plan.rows.get(schema.time.name, {})
        if criterion.get("above", -1) < 0 and criterion.get("min", 0) <= 0:
            raise RecipeError(
                "Poisson regression leaves out rows without exposure, but all studies of a plan have the same rows",
                f"rows = {{{schema.time.name} = {{above = 0}}}} in [plan]",
            )
    matrix = Matrix(schema._planned.design, schema.predictors)
    scope = PlanScope(schema, design.sites, design, models, plan_matrix=matrix, study=schema._planned)
    for division in scope.study.plan.divisions:
        if division.column and matrix.find_factor(division) < 0:
            name = division.column
            hint = f'write "C({name})" there and in `terms` if they are codes, or a threshold: "I({name} >= ...)"'
            raise RecipeError(f"`subgroups` in [plan] has `{name}`, which holds numbers", hint)
    if scope.has_subgroup:
        scope.find_subgroup()
    return scope


@dataclass(frozen=True, kw_only=True)
class PlanScope(Scope):
    """The scope of a study within a plan."""

    study: PlannedStudy

    @property
    def has_subgroup(self) -> bool:
        return self.study.subgroup is not None

    @cached_property
    def of_model(self) -> Scope:
        """The scope of the study's own terms, and of the plan's other functions of the columns that it transforms."""
        own = self.schema._formula
        assert own is not None
        transformed = _find_transformed(own.atoms)
        known = set(map(frozenset, own.terms))
        terms = list(own.terms)
        for term in self.study.design.terms:
            has_columns = all(name in own.columns for atom in term for name in atom.expression.columns)
            is_other = frozenset(term) not in known and self._division not in term
            if is_other and has_columns and transformed & _find_transformed(term):
                terms.append(term)
        matrix = Matrix(replace(own, terms=tuple(terms)), self.schema.predictors)
        return Scope(self.schema, self.sites, self.design, plan_matrix=matrix)

    @property
    def _whole(self) -> Matrix:
        assert self.plan_matrix is not None
        return self.plan_matrix

    @property
    def _division(self) -> Atom:
        assert self.study.subgroup is not None
        return self.study.subgroup.division

    def find_subgroup(self) -> tuple[int, int]:
        """Return the subgroup's predictor, and its category or side of the threshold."""
        assert self.study.subgroup is not None
        division, value = self.study.subgroup
        predictor = self._whole.list_predictors([division])[0]
        if not division.column:
            return predictor, int(value)
        categories = self.schema.predictors[predictor].categories
        name = format_value(value)
        if name not in categories:
            problem = f"`subgroup` in [task] names `{name}`, which is no frequent category of `{division.column}`"
            raise RecipeError(problem, suggestion(name, categories))
        return predictor, categories.index(name)

    def select_subgroup[AnySite: Site](self, site: AnySite) -> AnySite:
        if not self.has_subgroup:
            return site
        sides = self._mark_sides([self._division], site.train)
        return replace(site, train=site.train.select(sides[:, self.find_subgroup()[1]]))

    def list_tests(self, stage: int) -> dict[str, Tests]:
        tests = super().list_tests(stage) | _list_outcome_tests(self, self.study, stage)
        if not self.has_subgroup:
            return tests
        sides = self._count_sides([self._division])
        of_side = self.of_model.list_tests(stage) | _list_outcome_tests(self.of_model, self.study, stage)
        for name, each in of_side.items():
            if each.steps and name != _OF_EVERYBODY:
                tests[SUBGROUP + name] = each._replace(shape=(sides, *each.shape))
        # One verdict for all sides, which must not tell on which of them an unusual person is.
        tests[f"{SUBGROUP}objections_{stage}"] = Tests((1,), 0)
        if stage != CELLS and self._other_divisions:
            shape = (sides, 1 + count_cells(self.of_model), self._count_sides(self._other_divisions))
            tests[f"{SUBGROUP}differences"] = Tests(shape, _PAIR_STEPS)
        return tests

    def count_for_plan(self, site: RecodedSite, stage: int, counts: dict[str, Counts]) -> dict[str, Counts]:
        found = _count_outcomes(self, self.study, site, stage, counts)
        if self.has_subgroup:
            found |= self._count_subgroups(site, stage)
        return found

    def _count_subgroups(self, site: RecodedSite, stage: int) -> dict[str, Counts]:
        """Test the study's model on each side, as if a filter had selected that side."""
        rows = self.select_complete(site.train)
        original = self.select_complete(site.original.train)
        recoding = site.recoding
        tests = self.list_tests(stage)
        sides = self._mark_sides([self._division], rows).T
        by_side = []
        is_unsafe = False
        for members, is_kept in zip(sides, self._find_kept_sides([self._division], site), strict=True):
            is_tested = bool(is_kept) and recoding.has_rules
            # A site's own metrics of all people and of one side differ by the people of its other sides.
            is_unsafe |= is_tested and count_people(get_people(rows)[members]) < recoding.min_cell
            if not (is_kept and members.any()):
                counts = self._count_model(site, stage)
                by_side.append({name: _count_nobody(each, is_tested) for name, each in counts.items()})
                continue
            side = recoding.apply(self.schema, replace(site.original, train=original.select(members)))
            counts = self._count_model(side, stage)
            by_side.append(counts)
            is_unsafe |= any(each.is_required.any() for name, each in counts.items() if SUBGROUP + name not in tests)
            is_unsafe |= stage != CELLS and self._singles_out(side)
        names = [name for name in by_side[0] if SUBGROUP + name in tests]
        found = {SUBGROUP + name: _stack([each[name] for each in by_side]) for name in names}
        found[f"{SUBGROUP}objections_{stage}"] = _object(is_unsafe)
        if f"{SUBGROUP}differences" in tests:
            found[f"{SUBGROUP}differences"] = self._count_differences(site, rows)
        return found

    def _count_model(self, site: RecodedSite, stage: int) -> dict[str, Counts]:
        """Return a site's part of the tests of the study's own model."""
        narrowed = self._keep_model_columns(site)
        counts = count_for_tests(self.of_model, narrowed, stage)
        counts.pop(_OF_EVERYBODY, None)
        return counts | _count_outcomes(self.of_model, self.study, narrowed, stage, counts, only_differences=True)

    def _singles_out(self, side: RecodedSite) -> bool:
        """Return whether the terms of several models together single out a few people of one side."""
        arguments = (self, side.recoding, side.train, side.disclosure)
        return bool(find_isolating_variables(*arguments)) or has_isolating_terms(*arguments)

    def _count_differences(self, site: RecodedSite, rows: Records) -> Counts:
        """Count, in each cell, the people by whom a side differs from a side of another subgroup."""
        narrowed = self._keep_model_columns(site)
        cells, is_used = _mark_used_cells(self.of_model, narrowed, count_for_tests(self.of_model, narrowed, CELLS))
        others = self._mark_sides(self._other_divisions, rows)
        is_required = np.outer(is_used, self._find_kept_sides(self._other_divisions, site))
        sides = self._mark_sides([self._division], rows).T
        found = []
        for members, is_kept in zip(sides, self._find_kept_sides([self._division], site), strict=True):
            counts = count_shared_people(get_people(rows), cells, others != members[:, None])
            found.append(_require(site, counts, site.recoding.min_pair, is_required & is_kept))
        return _stack(found)

    def _keep_model_columns(self, site: RecodedSite) -> RecodedSite:
        """Return the site without the predictors that the study's model lacks, of which a subgroup has no sums."""
        assert self.design is not None
        assert self.design._matrix is not None
        recoding = replace(site.recoding, has_outcome_columns=False, describes_all_rows=False)
        for index in set(range(len(self.schema.predictors))) - set(self.design._matrix.indices.values()):
            recoding = recoding.drop(index)
        return recoding.apply(self.schema, site.original)

    @property
    def _other_divisions(self) -> list[Atom]:
        return [each for each in self.study.plan.divisions if each != self._division]

    def _count_sides(self, divisions: Sequence[Atom]) -> int:
        factors = map(self._whole.find_factor, divisions)
        return sum(2 if each < 0 else len(self.schema.predictors[each].categories) + 1 for each in factors)

    def _mark_sides(self, divisions: Sequence[Atom], rows: Records) -> Mask:
        """Return the category, or the side of the threshold, (n, sides) of each row."""
        columns = self._whole.read_columns(rows.values)
        values = [each.expression.compute(columns).numpy() for each in divisions]
        return np.hstack([each == 1 if each.ndim == 2 else each[:, None] == (0, 1) for each in values])

    def _find_kept_sides(self, divisions: Sequence[Atom], site: RecodedSite) -> Mask:
        """Return whether each side (sides,) remains after the recoding."""
        is_kept = []
        for division in divisions:
            predictor = self._whole.list_predictors([division])[0]
            kept = [] if site.recoding.is_dropped(predictor) else site.recoding.list_kept(predictor)
            is_kept += [side in kept for side in range(self._count_sides([division]))]
        return np.array(is_kept)


def _find_transformed(atoms: Sequence[Atom]) -> set[str]:
    return {name for atom in atoms if not atom.column for name in atom.expression.columns}


def count_cells(scope: Scope) -> int:
    """Return the number of the cells of all predictors and terms."""
    assert scope.terms is not None
    return len(scope.cells) + len(scope.terms.names)


def _list_outcome_tests(scope: Scope, study: PlannedStudy, stage: int) -> dict[str, Tests]:
    """Return the tests of a plan with several outcomes. Their first row is about everybody, the others about cells."""
    if len(study.plan.outcomes) == 1:
        return {}
    outcomes = len(list_outcomes(study.plan))
    pairs = outcomes * (outcomes - 1) // 2
    if stage != CELLS:
        return {"outcome_leverage": Tests((1,), 0), "outcome_pairs": Tests((2 * outcomes, 2 * outcomes), _PAIR_STEPS)}
    rows = 1 + count_cells(scope)
    return {
        "outcome_cells": Tests((rows, 2 * outcomes), _CELL_STEPS),
        "outcome_differences": Tests((rows, 2 * pairs), _PAIR_STEPS),
    }


def _count_outcomes(
    scope: Scope,
    study: PlannedStudy,
    site: RecodedSite,
    stage: int,
    counts: dict[str, Counts],
    only_differences: bool = False,
) -> dict[str, Counts]:
    """Count the people with each outcome, and those in whom two outcomes differ: two models' sums differ by theirs.

    Args:
        counts: The site's part of the usual tests of this stage.
    """
    if len(study.plan.outcomes) == 1:
        return {}
    assert site._outcomes is not None
    rows = scope.select_complete(site.train)
    people = get_people(rows)
    is_event = list(list_outcomes(study.plan).values())
    outcomes = site._outcomes.of_rows[rows.position].T[: len(is_event)]
    of_table = site._outcomes.of_table.T[: len(is_event)]
    bases = [each[np.isfinite(each)] if _is_measured(each) else np.arange(2.0) for each in of_table]
    marks = np.hstack(list(map(mark_numbers, outcomes, bases)))
    recoding = site.recoding
    if stage != CELLS:
        shared = count_shared_people(people, marks, marks)
        table_marks = np.hstack(list(map(mark_numbers, of_table, bases)))
        outcome = np.arange(marks.shape[1]) // 2
        occurs = (table_marks.T @ table_marks) & (outcome[:, None] < outcome)  # one outcome may imply another
        return {
            "outcome_leverage": _object(_has_isolating_outcomes(site, rows)),
            "outcome_pairs": _require(site, shared, recoding.min_pair, occurs),
        }

    cells, is_used = _mark_used_cells(scope, site, counts)
    has_sums = np.array([(not each, True) for each in is_event]).ravel() & (not only_differences)
    by_outcome = count_shared_people(people, cells, marks)
    differences = [first != other for first, second in combinations(outcomes, 2) for other in (second, 1 - second)]
    differing = count_shared_people(people, cells, np.array(differences, bool).reshape(len(differences), len(rows)).T)
    return {
        "outcome_cells": _require(site, by_outcome, recoding.min_cell, np.outer(is_used, has_sums)),
        "outcome_differences": _require(site, differing, recoding.min_pair, is_used[:, None]),
    }


def _has_isolating_outcomes(site: RecodedSite, rows: Records) -> bool:
    """Return whether numeric outcomes and times single out a few people, also together with numeric predictors."""
    known = site._outcomes
    assert known is not None
    measured = [index for index, each in enumerate(known.of_table.T) if _is_measured(each)]
    if len(measured) < 2:
        return False
    kept = [
        index for index, each in known.numbers.items() if _is_measured(each) and not site.recoding.is_dropped(index)
    ]
    of_table = np.column_stack([known.of_table[:, measured], *(known.numbers[index] for index in kept)])
    of_rows = np.hstack([known.of_rows[rows.position][:, measured], rows.values[:, kept]])
    limits = site.disclosure
    # Each alone, too, since a criterion on any other of these columns makes a row of the table incomplete.
    alone = [(known.of_table[:, [index]], known.people) for index in measured]
    return any(
        _find_combination(dict(enumerate(matrix.T[:, :, None])), people, limits)
        for matrix, people in (*alone, (of_table, known.people), (of_rows, get_people(rows)))
    )


def _mark_used_cells(scope: Scope, site: RecodedSite, counts: dict[str, Counts]) -> tuple[Mask, Mask]:
    """Return a cell of everybody, and those of predictors and terms (n, c), and which (c,) the first stage tests."""
    assert scope.terms is not None
    rows = scope.select_complete(site.train)
    table = rows if site.read_unfiltered is None else site.read_unfiltered()
    cells = [mark_cells(scope.schema, rows, rows, table), scope.terms.mark(rows, rows, table, site.recoding)]
    is_used = np.concatenate([[True], counts["cells"].is_required, counts["term_cells"].is_required[:, -1]])
    return np.hstack([np.ones((len(rows), 1), dtype=bool), *cells]), is_used


def _is_measured(values: Floats) -> bool:
    return len(np.unique(values[np.isfinite(values)])) > 2


def _require(site: RecodedSite, counts: np.ndarray, least: int, is_used: Mask) -> Counts:
    """Return the part of tests that counts are not small. If a site has rules, a count of 0 is small, too."""
    return Counts(counts, least, ((counts > 0) | site.recoding.has_rules) & is_used & (least > 1))


def _object(is_unsafe: bool) -> Counts:
    return Counts(np.zeros(1, dtype=np.int64), 1, np.array([is_unsafe]))


def _count_nobody(counts: Counts, is_tested: bool) -> Counts:
    """Return the part of a side without rows, which at sites with rules must fail like a side with one person."""
    return Counts(np.zeros_like(counts.counts), counts.least, counts.is_required & is_tested)


def _stack(parts: Sequence[Counts]) -> Counts:
    is_required = np.stack([each.is_required for each in parts])
    return Counts(np.stack([each.counts for each in parts]), parts[0].least, is_required)
