"""An analysis plan: the people, the columns and the outputs that all of its studies share.

`quorate.runs.recipe.plans` keeps a recipe within its plan, `screening.plan_tests` tests the plan's whole
design, and `overlaps.guard` holds the server to one recoding of it.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from quorate.core.errors import RecipeError, suggestion
from quorate.core.settings import validate_settings
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.formula.terms import COMPARISONS, Atom, Formula
from quorate.tasks.readers.tables import normalize_name

Output = Literal["cohort", "medians", "curves", "unadjusted", "site_effects", "leave_one_site_out"]


class AnalysisPlan(BaseModel):
    """An analysis plan, which a site's operator approves once for all regressions within it.

    Args:
        name: The plan's title.
        file: The table, as in [task].
        outcomes: The left sides of the formulas, such as "relapse", "log(cost)" or "Surv(days, died)".
        terms: All terms and offsets that a formula may have, such as "age" or "arm * sex".
        purpose: The `purpose` in [federation] of each study.
        person: The column that identifies a person.
        rows: The criteria, as in [task]. A row also needs a value in each column that the plan uses.
        events: The class that counts as the event, by the column of an outcome. With several outcomes, it is required
            for classes that are texts.
        subgroups: Columns of categories, or thresholds such as "I(age >= 65)". A model may be fitted to the people
            with one of their values. For numeric codes, write "C(stage)". A column may have one threshold.
        exact_extremes: Numeric predictors, or the `person`, that are not tested for extremes. Only a stored approval
            that lacks `true_values` needs it: a new approval covers the true values of all columns.
        outputs: What a study may have besides its model.
        times: The grid of all survival curves; empty: chosen from the data.
        risk_at: The times of absolute risks; empty: there are none.
        folds: The folds with which models of the first outcome may be cross-validated; 0 for none.
        min_cell: The `min_cell` in [study] of each study.
        categories: The known categories of some columns, as in [task].
        owner: The column that names each row's site in a simulation, as in [task].
        sheet: The workbook sheet, as in [task].
        encoding: The encoding of a text file, as in [task].
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1, max_length=200)
    file: str | tuple[str, ...]
    outcomes: tuple[str, ...] = Field(min_length=1, max_length=10)
    terms: str | tuple[str, ...]
    purpose: str = ""
    person: str = ""
    rows: dict[str, Any] = Field(default_factory=dict)
    events: dict[str, str | int | bool] = Field(default_factory=dict)
    subgroups: tuple[str, ...] = Field(default=(), max_length=20)
    exact_extremes: tuple[str, ...] = ()
    outputs: tuple[Output, ...] = ("cohort", "curves")
    times: tuple[float, ...] = ()
    risk_at: tuple[float, ...] = ()
    folds: int = Field(default=0, ge=0, le=20)
    min_cell: int = Field(default=5, ge=1)
    categories: dict[str, list[str]] = Field(default_factory=dict)
    owner: str = ""
    sheet: str = ""
    encoding: str = ""

    @field_validator("rows")
    @classmethod
    def _normalize_rows(cls, rows: dict[str, Any]) -> dict[str, Any]:
        return spell_out_criteria(rows)

    @field_validator("terms")
    @classmethod
    def _list_terms(cls, terms: str | tuple[str, ...]) -> tuple[str, ...]:
        return (terms,) if isinstance(terms, str) else terms

    @field_validator("outputs")
    @classmethod
    def _sort_outputs(cls, outputs: tuple[Output, ...]) -> tuple[Output, ...]:
        return tuple(sorted(set(outputs)))

    @model_validator(mode="after")
    def _require_distinct_roles(self) -> Self:
        if not self.terms:
            raise RecipeError("`terms` in [plan] is empty", 'terms = ["age", "arm * sex"]')
        predictors = set(map(normalize_name, self.predictors))
        targets = [get_target(each) for each in self.formulas]
        for name in filter(None, (*targets, *(each.time for each in self.formulas), self.person)):
            if normalize_name(name) in predictors:
                hint = "remove it from `terms` and `subgroups`, or write two plans"
                raise RecipeError(f"`{name}` is an outcome or the person of [plan], so it can't be in a term", hint)
        for name in self.events:
            if name not in targets:
                raise RecipeError(f"`events` in [plan] names `{name}`, which is no outcome", suggestion(name, targets))
        allowed = list(filter(None, (*self.predictors, self.person)))
        for name in self.exact_extremes:
            if normalize_name(name) not in map(normalize_name, allowed):
                problem = f"`exact_extremes` in [plan] names `{name}`, which is neither in a term nor the `person`"
                raise RecipeError(problem, suggestion(name, allowed))
        divided = [normalize_name(each.expression.columns[0]) for each in self.divisions]
        for name in divided:
            if divided.count(name) > 1:  # the people between two thresholds would be a subgroup that nobody tests
                raise RecipeError(f"`subgroups` in [plan] divides the rows twice by `{name}`", "keep one of them")
        return self

    @cached_property
    def formulas(self) -> list[Formula]:
        """The whole design with each outcome. Subgroups are terms, so that they are screened like any other."""
        terms = " + ".join(f"({each})" for each in (*self.terms, *self.subgroups))
        for each in self.terms:  # alone, too, so that a stray parenthesis can't combine two of them
            _parse_part("terms", each, f"y ~ _x + {each}")
        _parse_part("terms", terms, f"y ~ {terms}")
        return [_parse_part("outcomes", each, f"{each} ~ {terms}") for each in self.outcomes]

    @cached_property
    def divisions(self) -> list[Atom]:
        """The column or threshold of each of `subgroups`."""
        return [_parse_division(each) for each in self.subgroups]

    @property
    def predictors(self) -> list[str]:
        """The columns of all terms and subgroups."""
        return self.formulas[0].columns

    @property
    def columns(self) -> list[str]:
        """The columns in which a row needs a value."""
        of_outcomes = [name for each in self.formulas for name in (get_target(each), each.time, each.entry) if name]
        return list(dict.fromkeys([*of_outcomes, *self.predictors]))

    @property
    def id(self) -> str:
        """A hash of the content. The order of the criteria counts, since that of the exclusions follows it."""
        content = self.to_table() | {"rows": list(self.rows.items())}
        for key in ("outcomes", "terms", "subgroups"):
            content[key] = [re.sub(r"(`[^`]*`)|\s+", r"\1", each) for each in getattr(self, key)]
        return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()

    def to_table(self) -> dict[str, Any]:
        """Return the plan as plain data, without the settings that have their default."""
        return self.model_dump(mode="json", exclude_defaults=True)

    def build_rows(self) -> dict[str, Any]:
        """Return the `rows` of each study: the criteria, and then that no value is missing."""
        tested = set(map(normalize_name, self.rows))  # a missing value fails such a test already
        return self.rows | {name: {"missing": False} for name in self.columns if normalize_name(name) not in tested}

    def find_outcome(self, formula: Formula, time: str, entry: str) -> int:
        """Return the index of a study's outcome; raise `RecipeError` if the plan lacks it."""
        for index, each in enumerate(self.formulas):
            if (each.outcome, each.time, each.entry) == (formula.outcome, time, entry):
                return index
        text = formula.outcome.label
        if time:
            text = f"Surv({', '.join(filter(None, (entry, time, text)))})"
        raise self.refuse(f"the outcome `{text}`", f'add "{text}" to `outcomes`')

    def find_subgroup(self, setting: object) -> Subgroup | None:
        """Return the subgroup that `subgroup` in [task] names; raise `RecipeError` if the plan lacks it."""
        if setting is None:
            return None
        example = 'subgroup = {sex = "female"}, or subgroup = {"I(age >= 65)" = true}'
        if not isinstance(setting, Mapping) or len(setting) != 1:
            raise RecipeError(f"`subgroup` in [task] needs one column or threshold; got {setting!r:.100}", example)
        ((text, value),) = setting.items()
        division = next((each for each in self.divisions if each.column == text), None) or _parse_division(text)
        if division not in self.divisions:
            raise self.refuse(f"subgroups by `{text}`", f'add "{text}" to `subgroups`')
        if not isinstance(value, str | int if division.column else bool):
            raise RecipeError(f"`subgroup` in [task] needs one value of `{text}`; got {value!r:.100}", example)
        return Subgroup(division, value)

    def refuse(self, what: str, change: str) -> RecipeError:
        """Return the error for a study that asks for more than the plan has."""
        return RecipeError(
            f"the plan `{self.name}` does not have {what}",
            f"leave it out, or {change} in [plan]; sites approve a changed plan again",
        )


class Subgroup(NamedTuple):
    """The people who have one value of a column or a threshold."""

    division: Atom
    value: Any


@dataclass(frozen=True, eq=False)
class PlannedStudy:
    """A study's place in its plan.

    Args:
        design: All terms of the plan, with the study's outcome.
    """

    plan: AnalysisPlan
    design: Formula
    subgroup: Subgroup | None


class PlanOutcomes(NamedTuple):
    """A site's values of all outcomes of a plan, followed by all its times. Two codes are 0 and 1.

    Args:
        of_rows: The values (n, k) of the plan's rows, by `Records.position`.
        of_table: The values (m, k) of the whole table, which decide what is empty or extreme. Otherwise, a verdict
            would tell whether an unusual person meets the plan's criteria.
        numbers: The whole table's values (m,) of each numeric predictor, by its index.
        people: The person (m,) of each of its rows.
    """

    of_rows: NDArray[np.float64]
    of_table: NDArray[np.float64]
    numbers: Mapping[int, NDArray[np.float64]]
    people: NDArray[np.int64]


def read_plan(table: object) -> AnalysisPlan:
    """Return the plan of a recipe's table; raise `RecipeError` if it is invalid."""
    plan: AnalysisPlan = validate_settings("plan", AnalysisPlan, table)
    return plan


def get_target(formula: Formula) -> str:
    """Return the column of a formula's outcome."""
    return formula.outcome.expression.columns[0]


def spell_out_criteria(rows: Mapping[str, Any]) -> dict[str, Any]:
    """Return `rows` with a table for each column. TOML keeps the order of tables, but writes other values first."""
    return {name: each if isinstance(each, Mapping) else {"in": each} for name, each in rows.items()}


def _parse_part(key: str, text: str, formula: str) -> Formula:
    try:
        return parse_formula(formula)
    except RecipeError as error:
        raise RecipeError(f"`{text[:100]}` in the plan's `{key}` is not valid: {error.problem}", error.hint) from error


def _parse_division(text: str) -> Atom:
    atom, *others = _parse_part("subgroups", text, f"y ~ {text}").atoms
    is_threshold = atom.expression.operation in COMPARISONS and len(atom.expression.columns) == 1
    if others or atom.spline is not None or not (atom.column or is_threshold):
        raise RecipeError(
            f"subgroups need one column or one threshold; got `{text[:100]}`",
            'subgroups = ["sex", "C(stage)", "I(age >= 65)"] in [plan]',
        )
    return atom
