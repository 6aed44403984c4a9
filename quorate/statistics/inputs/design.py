"""The terms of a regression, and the design matrix of a site's rows."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from quorate.core.errors import RecipeError, suggestion
from quorate.statistics.advice import name_event, name_model_terms
from quorate.statistics.inputs.formula_scales import estimate_product_scale, estimate_scale
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import Recoding
from quorate.tasks.formula.matrix import Matrix, Part
from quorate.tasks.formula.terms import COMPARISONS, Atom, is_plain, name_term
from quorate.tasks.records import Floats, Records, Schema, Variable

type Family = Literal["linear", "logistic", "poisson", "cox"]
type Ties = Literal["efron", "breslow"]

MAX_TERMS = 200
"""The largest number of terms; a site's answer grows with its square."""
MAX_ROUNDS = 200
OTHER = "(other)"
"""The name of all categories that the schema does not list."""
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?", re.ASCII)  # `float` also takes codes such as `1_2`


@dataclass(frozen=True)
class RegressionSettings:
    """The settings of the program `regression`; see `quorate.programs.regression`.

    Args:
        before_0_10: Whether the study began with version 0.9 or earlier, whose defaults it keeps.

    Raises:
        RecipeError: If a number is out of range.
    """

    family: Family | Literal["auto"] = "auto"
    reference: Mapping[str, str | int] = field(default_factory=dict)
    site_effects: bool = False
    ridge: float = 0.0
    ties: Ties = "efron"
    max_rounds: int = 50
    robust: bool | None = None
    small_sample_correction: bool | None = None
    from_time_zero: bool = False
    risk_from: float | None = None
    before_0_10: bool = False

    def __post_init__(self) -> None:
        """Raise `RecipeError` if `ridge` or `max_rounds` is out of range."""
        if not 0 <= self.ridge <= 1e12:
            raise RecipeError(f"`ridge` must be between 0 and 1e12; got {self.ridge}", "ridge = 1.0")
        if not 2 <= self.max_rounds <= MAX_ROUNDS:
            raise RecipeError(
                f"`max_rounds` must be between 2 and {MAX_ROUNDS}; got {self.max_rounds}", "max_rounds = 50"
            )


class Term(NamedTuple):
    """A column of the design matrix: (value - center) / scale, or an indicator.

    Args:
        kind: "formula" stands for functions of columns, and for interactions.
        predictor: The index of its first column in `Records.values`; -1 for the intercept and for sites.
        level: The index of its category, or the number of its site.
    """

    kind: Literal["intercept", "number", "category", "site", "formula"]
    predictor: int = -1
    level: int = 0
    center: float = 0.0
    scale: float = 1.0


class Factor(NamedTuple):
    """A column of categories, or the sites.

    Args:
        predictor: The index of its column in `Records.values`; -1 for the sites.
        reference: The level that has no term.
        columns: The index of each other level's term, by level.
    """

    predictor: int
    reference: int
    columns: Mapping[int, int]


@dataclass(frozen=True)
class Design:
    """The terms of a regression, which are the same at the server and all sites.

    Args:
        family: The resolved family, also if the settings say "auto".
        sites: The number of sites.
        terms: The intercept first; Cox regression does not estimate it.
        recoding: At the server, what the screening has merged and dropped. The terms of these have no rows.
    """

    schema: Schema
    settings: RegressionSettings
    family: Family
    sites: int
    terms: tuple[Term, ...]
    factors: tuple[Factor, ...]
    recoding: Recoding | None = None
    _matrix: Matrix | None = None
    _places: Mapping[int, int] = field(default_factory=dict)
    """The index in the formula's `Matrix.products` of each term of predictors."""
    _references: Mapping[int, int] = field(default_factory=dict)
    """The reference of each predictor for which it is not the first category."""

    @property
    def width(self) -> int:
        """The number of columns of the design matrix."""
        return len(self.terms)

    @property
    def target_center(self) -> float:
        """The number that is subtracted from the outcome."""
        return self._outcome_scale[0] if self.family == "linear" else 0.0

    @property
    def target_scale(self) -> float:
        """The number by which the outcome is divided."""
        return self._outcome_scale[1] if self.family == "linear" else 1.0

    @property
    def _outcome(self) -> Atom | None:
        """The function of the target that the formula has on its left side, if any."""
        formula = self.schema._formula
        return None if formula is None or formula.outcome.column else formula.outcome

    @cached_property
    def _outcome_scale(self) -> tuple[float, float]:
        target = self.schema.target
        if self._outcome is None:
            return target.center, target.scale
        return estimate_scale(self._outcome, dict.fromkeys(self._outcome.expression.columns, target))

    def separates_sites(self, models: Models) -> bool:
        """Return whether a site's part follows from the sums: by its own term, or by the model that lacks it."""
        return self.settings.site_effects or models.left_out_sites > 0

    def _get_parts(self, column: int) -> tuple[Part, ...]:
        """Return the parts of a term of the kind "formula"; none for other terms."""
        if self._matrix is None or self.terms[column].kind != "formula":
            return ()
        return self._matrix.products[self._places[column]]

    def _list_predictors(self, column: int) -> list[int]:
        """Return the indices of the predictors that a term reads."""
        parts = self._get_parts(column)
        if self._matrix is None or not parts:
            return [self.terms[column].predictor]
        return self._matrix.list_predictors([part.atom for part in parts])

    def _is_term_dropped(self, column: int) -> bool:
        return any(map(self.is_dropped, self._list_predictors(column)))

    def _is_of_unlisted(self, column: int) -> bool:
        """Return whether a term is about the categories that the schema does not list."""
        term = self.terms[column]
        levels = [(part.factor, part.place) for part in self._get_parts(column) if part.factor >= 0]
        if term.kind == "category":
            levels.append((term.predictor, term.level))
        return any(level == len(self.schema.predictors[index].categories) for index, level in levels)

    def is_dropped(self, predictor: int) -> bool:
        """Return whether the screening has dropped a predictor; never for -1."""
        return self.recoding is not None and predictor >= 0 and self.recoding.is_dropped(predictor)

    def find_merged_level(self, predictor: int, level: int) -> int:
        """Return the level with which the screening counts a category; usually its own."""
        if self.recoding is None or predictor < 0:
            return level
        return self.recoding.levels[predictor][level]

    @property
    def _limits_residuals(self) -> bool:
        """Whether Pearson's statistic is a lower bound. Only the rules decide: an actual cut would show an event."""
        recoding = self.recoding
        if recoding is None or recoding.has_true_values:
            return False
        return self.family == "poisson" and recoding.has_rules and recoding.min_cell > 1

    def find_missing(self, records: Records) -> NDArray[np.bool_]:
        """Return which values (n, p + 1) are missing: of the predictors, and last of the time."""
        lacks_time = ~np.isfinite(records.time) & (self.schema.time is not None)
        return np.column_stack([~np.isfinite(records.values), lacks_time])

    def select_complete(self, records: Records) -> Records:
        """Return the rows without a missing value; Poisson regression also needs an exposure above 0."""
        usable = np.asarray(~self.find_missing(records).any(axis=1))
        if self.family == "poisson" and self.schema.time is not None:
            usable &= records.time > 0
        return records.select(usable)

    def build_matrix(self, records: Records, site: int) -> Floats:
        """Return the design matrix (n, width) of complete rows of a site."""
        matrix = np.empty((len(records), self.width), order="F")
        if self._matrix is not None:
            products = self._matrix.compute(self._matrix.read_columns(records.values)).numpy()
        for column, term in enumerate(self.terms):
            if term.kind == "formula":
                matrix[:, column] = (products[:, self._places[column]] - term.center) / term.scale
            elif term.kind == "number":
                matrix[:, column] = (records.values[:, term.predictor] - term.center) / term.scale
            elif term.kind == "category":
                matrix[:, column] = records.values[:, term.predictor] == term.level
            else:
                matrix[:, column] = term.kind == "intercept" or term.level == site
        return matrix

    def read_outcome(self, records: Records) -> Floats:
        """Return the outcome (n,) in its own unit; of two classes, whatever their codes, the event is 1."""
        values = self._read_target(records)
        if self._outcome is None:
            return values
        expression = self._outcome.expression
        return expression.compute(dict.fromkeys(expression.columns, torch.tensor(values))).numpy()

    def _read_target(self, records: Records) -> Floats:
        if not self.schema.target.categories:
            return records.target
        is_number = self.schema.event is None or self._outcome is not None
        if is_number and (numbers := read_numbers(self.schema.target)) is not None:
            return numbers[records.target.astype(np.int64)]
        return np.asarray(records.target == self.schema.event, dtype=np.float64)

    def read_offset(self, records: Records) -> Floats:
        """Return the sum (n,) of the formula's offsets and, in Poisson regression, the logarithm of the exposure."""
        offset = np.zeros(len(records))
        if self.family == "poisson" and self.schema.time is not None:
            offset += np.log(records.time - np.nan_to_num(records.entry))
        if self._matrix is not None:
            for atom in self._matrix.formula.offsets:
                offset += atom.expression.compute(self._matrix.read_columns(records.values)).numpy()
        return offset


def build_design(schema: Schema, settings: RegressionSettings, sites: int, _only: list[int] | None = None) -> Design:
    """Return the design of a regression.

    Args:
        _only: The predictors whose main effects are the only terms; None for all terms.

    Raises:
        RecipeError: If the settings don't fit the columns, or there are too many terms.
    """
    matrix = None if schema._formula is None else Matrix(schema._formula, schema.predictors)
    family = choose_family(schema, settings.family)
    if matrix is not None:
        _require_fitting_family(matrix, schema, settings, family)
    if family == "cox" and settings.site_effects:
        raise RecipeError(
            "Cox regression gives each site a baseline hazard of its own, so `site_effects` can't be estimated",
            "leave out `site_effects`",
        )
    if family != "cox" and settings.ties != "efron":
        raise RecipeError(f"`ties` is a setting of Cox regression, but the family is {family}", "leave out `ties`")
    references = _find_references(schema, settings.reference)
    if matrix is not None:
        references = _add_formula_references(matrix, schema, references)
    terms, factors = [Term("intercept")], list[Factor]()

    def add_factor(predictor: int, levels: int, reference: int) -> None:
        """Append an indicator term for each level of a factor except the reference."""
        others = [level for level in range(levels) if level != reference]
        factors.append(Factor(predictor, reference, {level: len(terms) + place for place, level in enumerate(others)}))
        terms.extend(Term("site" if predictor < 0 else "category", predictor, level) for level in others)

    if settings.site_effects:  # first, so that a column which only tells the site is the one that is left out
        add_factor(-1, sites, 0)

    def add_predictor(index: int) -> None:
        """Append the terms of an unchanged column."""
        variable = schema.predictors[index]
        if variable.categories:
            add_factor(index, len(variable.categories) + 1, references.get(index, 0))
        else:
            terms.append(Term("number", index, center=variable.center, scale=variable.scale))

    places = dict[int, int]()
    if matrix is None:
        for index in _only or range(len(schema.predictors)):
            add_predictor(index)
    else:
        for place, parts in enumerate(matrix.products):
            atoms = tuple(part.atom for part in parts)
            predictors = matrix.list_predictors(atoms)
            if _only is not None and (len(atoms) > 1 or predictors != _only):
                continue
            first = len(terms)
            is_reference = any(each.is_contrast and each.place == references.get(each.factor, 0) for each in parts)
            if is_plain(atoms) and not parts[0].place:
                add_predictor(predictors[0])
            elif not is_plain(atoms) and not is_reference:
                terms.append(Term("formula", predictors[0], 0, *estimate_product_scale(matrix, parts)))
            places |= {column: place + terms[column].level for column in range(first, len(terms))}
    design = Design(schema, settings, family, sites, tuple(terms), tuple(factors), None, matrix, places, references)
    _require_few_terms(design)
    return design


def _require_fitting_family(matrix: Matrix, schema: Schema, settings: RegressionSettings, family: Family) -> None:
    """Raise `RecipeError` if a formula suggests another family than the one that would be fitted."""
    formula = matrix.formula
    if not formula.outcome.column and family != "linear":
        hint = 'family = "linear" in [program]; or write the column alone, and name the `event` in [task]'
        raise RecipeError(f"the outcome `{formula.outcome.label}` is possible only in linear regression", hint)
    is_doubtful = formula.offsets or formula.outcome.expression.operation in COMPARISONS
    if settings.family == "auto" and family != "cox" and (is_doubtful or formula.time):
        hint = 'family = "poisson", "logistic" or "linear" in [program]'
        raise RecipeError(f"the family of this formula does not follow from `{schema.target.name}`", hint)
    if family == "poisson" and schema.time is not None and formula.offsets:
        raise RecipeError("with `time` and an offset, the exposure would count twice", "leave out one of them")


def _add_formula_references(matrix: Matrix, schema: Schema, chosen: dict[int, int]) -> dict[int, int]:
    """Return the references with those of `C()`."""
    wanted = {
        schema.predictors[matrix.indices[name]].name: each
        for name, each in matrix.formula.references
        if name in matrix.indices
    }
    named = _find_references(schema, wanted)
    if named | chosen != chosen | named:
        raise RecipeError("`reference` in [program] contradicts C() in the formula", "leave out one of them")
    return named | chosen


def choose_family(schema: Schema, wanted: Family | Literal["auto"]) -> Family:
    """Return the family of a regression: the wanted one, or the one that fits the target.

    Raises:
        RecipeError: If the target or the time does not fit the family, or no family follows from them.
    """
    target, time = schema.target, schema.time
    classes = len(target.categories)
    families = '"linear" or "poisson"' if time is None else '"poisson"'
    if wanted == "auto" and classes <= 2:
        wanted = (("linear", "poisson"), ("logistic", "cox"))[classes > 0][time is not None]
    if classes > 2 and (wanted not in ("linear", "poisson") or read_numbers(target) is None):
        listed = ", ".join(f"`{each}`" for each in target.categories[:6]) + ", ..." * (classes > 6)
        merge = (
            f"name one class as {name_event(schema)}, or write values = {{...}} below [columns.{target.name}] in"
            " site.toml"
        )
        as_numbers = f"family = {families} in [program] takes them as numbers; "
        raise RecipeError(
            f"`{target.name}` has {classes} classes ({listed}), but logistic and Cox regression need two",
            as_numbers * (read_numbers(target) is not None) + merge,
        )
    assert wanted != "auto"
    if wanted in ("logistic", "cox") and not classes:
        raise RecipeError(
            f'family = "{wanted}" needs a target with two classes, but `{target.name}` holds numbers',
            f"family = {families}, or another outcome",
        )
    if wanted == "cox" and time is None:
        hint = 'time = "days" in [task]'
        if schema._planned is not None:
            hint = f"write Surv(days, {target.name}) in `formula`, and among the `outcomes` in [plan]"
        raise RecipeError("Cox regression needs the time until the event or censoring", hint)
    if wanted in ("linear", "logistic") and time is not None:
        raise RecipeError(
            f'family = "{wanted}" has no use for the task\'s `time`, `{time.name}`',
            'leave out the time, or write family = "cox" or "poisson"' if classes == 2 else 'family = "poisson"',
        )
    if time is not None and time.is_date:
        raise RecipeError(f"`{time.name}` holds dates, but `time` is a duration", "name a column of days or years")
    return wanted


def require_family_of_counts(design: Design) -> None:
    """Raise `RecipeError` if a target that looks like counts would get a linear regression by default."""
    if design.settings.family == "auto" and design.family == "linear" and design._outcome is None:
        raise RecipeError(
            f"`{design.schema.target.name}` looks like counts, for which a linear regression has wrong intervals",
            'family = "poisson" in [program] for rate ratios, or family = "linear" for differences',
        )


def read_numbers(target: Variable) -> Floats | None:
    """Parse a target's class names as numbers; None if any of them is not a finite number."""
    if not all(map(_NUMBER.fullmatch, target.categories)):
        return None
    numbers = [float(each) for each in target.categories]
    return np.array(numbers) if all(map(math.isfinite, numbers)) else None


def _find_references(schema: Schema, wanted: Mapping[str, str | int]) -> dict[int, int]:
    """Return the index of each reference category that the settings name, by the index of its predictor."""
    found = dict[int, int]()
    names = [each.name for each in schema.predictors]
    for name, category in wanted.items():
        index = _find_name(name, names)
        if index is None and name.casefold() == "site":
            raise RecipeError(
                f"`reference` names `{name}`, but the reference of `site_effects` can't be chosen: it is the site that"
                " was invited first, or the largest one in a simulation",
                f"leave `{name}` out of `reference`",
            )
        if index is None:
            raise RecipeError(f"`reference` names `{name}`, which is not a predictor", suggestion(name, names))
        categories = schema.predictors[index].categories
        if not categories:
            raise RecipeError(
                f"`reference` names `{name}`, which holds numbers",
                f'if they are codes, write kind = "category" below [columns.{name}] in site.toml',
            )
        level = _find_name(str(category), list(categories))
        if level is None:
            raise RecipeError(f"`{name}` has no category `{category}`", suggestion(str(category), categories))
        found[index] = level
    return found


def _find_name(name: str, names: list[str]) -> int | None:
    """Return the index of an exact match of `name`, or else of a unique case-insensitive match; None if neither."""
    if name in names:
        return names.index(name)
    found = [index for index, each in enumerate(names) if each.casefold() == name.strip().casefold()]
    return found[0] if len(found) == 1 else None


def _require_few_terms(design: Design) -> None:
    """Raise `RecipeError` if the regression would have more than `MAX_TERMS` terms."""
    listed = [column for column in range(design.width) if not design._is_of_unlisted(column)]
    sizes = Counter[str]()
    for column in listed:
        predictor = design.terms[column].predictor
        atoms = tuple(part.atom for part in design._get_parts(column))
        if predictor >= 0:
            sizes[name_term(atoms) or design.schema.predictors[predictor].name] += 1
    if (total := len(listed)) > MAX_TERMS:
        largest = sorted(sizes, key=lambda name: -sizes[name])[:3]
        named = ", ".join(f"`{name}` has {sizes[name]}" for name in largest if sizes[name] > 1)
        raise RecipeError(
            f"the regression has {total:,} terms, but at most {MAX_TERMS} are possible{'; ' * bool(named)}{named}",
            f"choose fewer columns with {name_model_terms(design.schema)}",
        )
