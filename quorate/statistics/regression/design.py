"""The terms of a regression, and the design matrix of a site's rows."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import RecipeError, suggestion
from quorate.statistics._screening.recoding import Recoding
from quorate.tasks.records import Floats, Records, Schema, Variable

Family: TypeAlias = Literal["linear", "logistic", "poisson", "cox"]
Ties: TypeAlias = Literal["efron", "breslow"]

MAX_TERMS = 200
"""The largest number of terms; a site's answer grows with its square."""
MAX_ROUNDS = 200
OTHER = "(other)"
"""The name of all categories that the schema does not list."""


@dataclass(frozen=True)
class RegressionSettings:
    """The settings of the program `regression`; see `quorate.programs.regression`.

    Raises:
        RecipeError: If a number is out of range.
    """

    family: Family | Literal["auto"] = "auto"
    reference: Mapping[str, str | int] = field(default_factory=dict)
    site_effects: bool = False
    ridge: float = 0.0
    ties: Ties = "efron"
    max_rounds: int = 50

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
        predictor: The index of its column in `Records.values`; -1 for the intercept and for sites.
        level: The index of its category, or the number of its site.
    """

    kind: Literal["intercept", "number", "category", "site"]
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

    @property
    def width(self) -> int:
        """The number of columns of the design matrix."""
        return len(self.terms)

    @property
    def target_center(self) -> float:
        """The number that is subtracted from the outcome."""
        return self.schema.target.center if self.family == "linear" else 0.0

    @property
    def target_scale(self) -> float:
        """The number by which the outcome is divided."""
        return self.schema.target.scale if self.family == "linear" else 1.0

    def is_dropped(self, predictor: int) -> bool:
        """Return whether the screening has dropped a predictor; never for -1."""
        return self.recoding is not None and predictor >= 0 and self.recoding.is_dropped(predictor)

    def find_merged_level(self, predictor: int, level: int) -> int:
        """Return the level with which the screening counts a category; usually its own."""
        if self.recoding is None or predictor < 0:
            return level
        return self.recoding.levels[predictor][level]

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
        for column, term in enumerate(self.terms):
            if term.kind == "number":
                matrix[:, column] = (records.values[:, term.predictor] - term.center) / term.scale
            elif term.kind == "category":
                matrix[:, column] = records.values[:, term.predictor] == term.level
            else:
                matrix[:, column] = term.kind == "intercept" or term.level == site
        return matrix

    def read_outcome(self, records: Records) -> Floats:
        """Return the outcome (n,) in its own unit; of two classes, whatever their codes, the event is 1."""
        if not self.schema.target.categories:
            return records.target
        if self.schema.event is None and (numbers := read_numbers(self.schema.target)) is not None:
            return numbers[records.target.astype(np.int64)]
        return np.asarray(records.target == self.schema.event, dtype=np.float64)

    def read_offset(self, records: Records) -> Floats:
        """Return the logarithm (n,) of the exposure in Poisson regression; otherwise zeros."""
        has_exposure = self.family == "poisson" and self.schema.time is not None
        return np.log(records.time) if has_exposure else np.zeros(len(records))


def build_design(schema: Schema, settings: RegressionSettings, sites: int) -> Design:
    """Return the design of a regression.

    Raises:
        RecipeError: If the settings don't fit the columns, or there are too many terms.
    """
    family = choose_family(schema, settings.family)
    if family == "cox" and settings.site_effects:
        raise RecipeError(
            "Cox regression gives each site a baseline hazard of its own, so `site_effects` can't be estimated",
            "leave out `site_effects`",
        )
    if family != "cox" and settings.ties != "efron":
        raise RecipeError(f"`ties` is a setting of Cox regression, but the family is {family}", "leave out `ties`")
    references = _find_references(schema, settings.reference)
    _require_few_terms(schema, sites if settings.site_effects else 1)
    terms, factors = [Term("intercept")], list[Factor]()

    def add_factor(predictor: int, levels: int, reference: int) -> None:
        """Append an indicator term for each level of a factor except the reference."""
        others = [level for level in range(levels) if level != reference]
        factors.append(Factor(predictor, reference, {level: len(terms) + place for place, level in enumerate(others)}))
        terms.extend(Term("site" if predictor < 0 else "category", predictor, level) for level in others)

    if settings.site_effects:  # first, so that a column which only tells the site is the one that is left out
        add_factor(-1, sites, 0)
    for index, variable in enumerate(schema.predictors):
        if variable.categories:
            add_factor(index, len(variable.categories) + 1, references.get(index, 0))
        else:
            terms.append(Term("number", index, center=variable.center, scale=variable.scale))
    return Design(schema, settings, family, sites, tuple(terms), tuple(factors))


def choose_family(schema: Schema, wanted: Family | Literal["auto"]) -> Family:
    """Return the family of a regression: the wanted one, or the one that fits the target.

    Raises:
        RecipeError: If the target or the time does not fit the family, or no family follows from them.
    """
    target, time = schema.target, schema.time
    classes = len(target.categories)
    if wanted == "auto" and classes <= 2:
        wanted = (("linear", "poisson"), ("logistic", "cox"))[classes > 0][time is not None]
    if classes > 2 and (wanted not in ("linear", "poisson") or read_numbers(target) is None):
        listed = ", ".join(f"`{each}`" for each in target.categories[:6]) + ", ..." * (classes > 6)
        merge = f"to merge them into two, write values = {{...}} below [columns.{target.name}] in site.toml"
        families = '"linear" or "poisson"' if time is None else '"poisson"'
        as_numbers = f"family = {families} in [program] takes them as numbers; "
        raise RecipeError(
            f"`{target.name}` has {classes} classes ({listed}), but logistic and Cox regression need two",
            as_numbers * (read_numbers(target) is not None) + merge,
        )
    assert wanted != "auto"
    if wanted in ("logistic", "cox") and not classes:
        raise RecipeError(
            f'family = "{wanted}" needs a target with two classes, but `{target.name}` holds numbers',
            'family = "linear" or "poisson", or another `target`',
        )
    if wanted == "cox" and time is None:
        raise RecipeError("Cox regression needs the time until the event or censoring", 'time = "days" in [task]')
    if wanted in ("linear", "logistic") and time is not None:
        raise RecipeError(
            f'family = "{wanted}" has no use for the task\'s `time`, `{time.name}`',
            'leave out `time`, or write family = "cox" or "poisson"',
        )
    if time is not None and time.is_date:
        raise RecipeError(f"`{time.name}` holds dates, but `time` is a duration", "name a column of days or years")
    return wanted


def read_numbers(target: Variable) -> Floats | None:
    """Parse a target's class names as numbers; None if any of them is not a finite number."""
    try:
        numbers = [float(each) for each in target.categories]
    except ValueError:
        return None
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


def _require_few_terms(schema: Schema, sites: int) -> None:
    """Raise `RecipeError` if the regression would have more than `MAX_TERMS` terms."""
    sizes = {each.name: max(1, len(each.categories) - 1) for each in schema.predictors}
    if (total := sites + sum(sizes.values())) > MAX_TERMS:
        largest = sorted(sizes, key=lambda name: -sizes[name])[:3]
        named = ", ".join(f"`{name}` has {sizes[name]}" for name in largest if sizes[name] > 1)
        raise RecipeError(
            f"the regression has {total:,} terms, but at most {MAX_TERMS} are possible{'; ' * bool(named)}{named}",
            'choose fewer columns with predictors = ["...", "..."] in [task]',
        )
