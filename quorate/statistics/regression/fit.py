"""The server's half of a regression: all models are fitted within the same rounds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.statistics import Answers, Arrays, Procedure, Query, Statistic
from quorate.statistics.advice import name_model_terms, name_screened_terms, name_setting
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression import newton
from quorate.statistics.regression.likelihoods import Derivatives
from quorate.statistics.regression.problem import Problem, count_levels, find_obstacle, pose_problem
from quorate.statistics.regression.site_sums import COUNTS, Moments, NewtonSums, count_triangle, unpack
from quorate.tasks.data_gate.column_settings import toml_key
from quorate.tasks.records import Floats

MAX_NUMBERS = 500_000
"""The largest number of entries of all models' Hessians, which each site sends in each round."""


@dataclass(frozen=True)
class FittedModel:
    """One model at the end of Newton's method."""

    problem: Problem
    state: newton.State

    @property
    def coefficients(self) -> Floats:
        """The coefficients (d,) of the design's terms; without convergence, the best ones so far."""
        state = self.state
        is_untried = state.status == "running" and state.accepted is not None
        return self.problem.expand(np.asarray(state.accepted if is_untried else state.coefficients))

    def average_sites(self) -> Floats:
        """Return the coefficients (d,) for a site that is not in the fit: the mean site effect is in the intercept.

        Sites count by their rows. One whose effect is infinite, as all its rows have the same outcome, does not count.
        """
        design, coefficients = self.problem.design, self.coefficients
        if not design.settings.site_effects:
            return coefficients
        factor = design.factors[0]
        levels = count_levels(self.problem.products, factor)
        finite = {site: rows for site, (rows, total) in levels.items() if not is_one_sided(design, rows, total)}
        finite = finite or {site: rows for site, (rows, _) in levels.items()}
        effects = [coefficients[factor.columns[site]] if site in factor.columns else 0.0 for site in finite]
        coefficients[0] += np.average(effects, weights=list(finite.values()))
        coefficients[list(factor.columns.values())] = 0.0
        return coefficients


@dataclass(frozen=True)
class Fit:
    """The server's results of a regression: the fitted models, and the sums that they came from.

    Args:
        model: The model of all rows.
        others: The models without a fold or a site, in the order of `Models`; None where none can be fitted.
        moments: The sums of the first round.
        last: The sums of the last round in which the model of all rows improved.
        sites: Whether each site has a complete row, by its number.
        rounds: The number of queries that the model of all rows has taken.
    """

    model: FittedModel
    others: Sequence[FittedModel | None]
    moments: Arrays
    last: Arrays
    sites: Mapping[int, bool]
    rounds: int

    def count(self, name: str) -> int:
        """Return the pooled count called `name`, which is one of `COUNTS`."""
        return _read_count(self.moments, name)


def is_one_sided(design: Design, rows: int, total: float) -> bool:
    """Return whether `rows` rows whose outcomes sum to `total` have no event, or (logistic) only events."""
    return design.family != "linear" and (total < 1e-6 or (design.family == "logistic" and total > rows - 0.5))


def build_statistics(design: Design, models: Models) -> list[Statistic]:
    """Return the statistics that `fit_regression` asks for.

    Raises:
        RecipeError: If a site's answers would be too large.
    """
    if (numbers := len(models) * count_triangle(design.width)) > MAX_NUMBERS:
        remedies = [f"choose fewer columns with {name_model_terms(design.schema)}"]
        if models.folds > 2:
            remedies.append(f"lower {name_setting(design.schema, 'folds')}")
        if models.left_out_sites:
            remedies.append("remove `leave_one_site_out` from [study]")
        raise RecipeError(
            f"{len(models):,} models of {design.width} terms have {numbers:,} sums in each round, but at most"
            f" {MAX_NUMBERS:,} are possible",
            ", or ".join(remedies),
        )
    return [Moments(design, models), NewtonSums(design, models)]


def fit_regression(
    design: Design,
    models: Models,
    min_cell: int = 5,
    on_round: Callable[[FittedModel], None] = lambda model: None,
) -> Procedure[Fit]:
    """Fit all models of a regression.

    Args:
        min_cell: The smallest count that an error message may show.
        on_round: A function that is called after each round, with the model of all rows so far.

    Raises:
        DataError: If no model can be fitted to all rows.
    """
    first = yield Query(Moments.name, {})
    problems = _pose_problems(design, models, first, min_cell)
    states = {model: newton.begin(problem) for model, problem in problems.items()}
    on_round(FittedModel(problems[0], states[0]))
    last: Arrays = {}
    rounds = 1
    for _ in range(design.settings.max_rounds - 1):
        running = [model for model, state in states.items() if state.status == "running"]
        if not running:
            break
        coefficients, is_wanted = np.zeros((len(models), design.width)), np.zeros(len(models))
        for model in running:
            coefficients[model], is_wanted[model] = problems[model].expand(states[model].coefficients), 1.0
        total = (yield Query(NewtonSums.name, {"coefficients": coefficients, "is_wanted": is_wanted})).total
        for model in running:
            found = _read_derivatives(problems[model], total, model)
            states[model] = newton.advance(problems[model], states[model], found)
            if model == 0:
                rounds, last = rounds + 1, total if states[0].derivatives is found else last
        on_round(FittedModel(problems[0], states[0]))
    fitted = {model: FittedModel(problem, states[model]) for model, problem in problems.items()}
    sites = {site: bool(own["has_rows"][0] != 0) for site, own in sorted(first.by_site.items()) if own}
    return Fit(fitted[0], [fitted.get(model) for model in range(1, len(models))], first.total, last, sites, rounds)


def format_count(count: int, min_cell: int) -> str:
    """Return a number of rows as text; a small one is suppressed."""
    return f"fewer than {min_cell}" if 0 < count < min_cell else f"{count:,}"


def describe_missing(design: Design, moments: Arrays, min_cell: int) -> str:
    """Return in how many rows each column is missing, the most frequent first; "" if none is."""
    schema = design.schema
    names = [each.name for each in schema.predictors] + [schema.time.name if schema.time else ""]
    counts = [(name, round(count)) for name, count in zip(names, moments["missing"], strict=True) if count > 0.5]
    counts.sort(key=lambda each: -max(each[1], min_cell - 1))  # the order of small counts would tell them apart
    return ", ".join(f"`{name}` in {format_count(count, min_cell)}" for name, count in counts)


def _require_consistent(holds: bool) -> None:
    """Raise `RunError` unless `holds`, a consistency check of the sites' sums, is true."""
    if not holds:
        raise RunError(
            "the sites' sums are inconsistent with any set of rows: a site has sent wrong numbers",
            "check that all sites use the same version of quorate, and begin a new run",
        )


def _unpack_products(triangle: Floats, width: int) -> Floats:
    """Return a matrix of summed products, which must be positive semidefinite apart from rounding errors."""
    matrix = unpack(triangle, width)
    _require_consistent(bool(np.isfinite(matrix).all() and (np.diag(matrix) >= 0).all()))
    norms = np.sqrt(np.diag(matrix)) + 1e-12
    _require_consistent(np.linalg.eigvalsh(matrix / np.outer(norms, norms))[0] > -1e-8)
    return matrix


def _has_possible_counts(design: Design, products: Floats) -> bool:
    """Return whether the rows of each factor's levels add up to all rows."""
    rows = products[0, 0]
    counts = ([count for count, _ in count_levels(products, each).values()] for each in design.factors)
    return bool(rows == round(rows)) and all(sum(each) == rows for each in counts)


def _read_count(moments: Arrays, name: str) -> int:
    """Return the named entry of the summed `counts` array, rounded to an integer."""
    return round(float(moments["counts"][COUNTS.index(name)]))


def has_unknown_origin(design: Design, moments: Arrays) -> bool:
    """Return whether a person's rows in Cox regression may be successive periods, or all begin at time 0."""
    if design.family != "cox" or design.schema.entry is not None or design.settings.from_time_zero:
        return False
    return _read_count(moments, "people") < round(float(moments["products"][0, 0]))


def _pose_problems(design: Design, models: Models, first: Answers, min_cell: int) -> dict[int, Problem]:
    """Return the problem of each model that can be fitted, by its index."""
    moments, schema, width = first.total, design.schema, design.width + 1
    if schema.time is not None and _read_count(moments, "negative_times"):
        raise DataError(
            f"`{schema.time.name}` has negative values, but `time` is a duration",
            "correct them in the task's `records`",  # the task `table` refuses them itself
        )
    if _read_count(moments, "negative_counts"):
        hint = f"select the counts with rows = {{{toml_key(schema.target.name)} = {{min = 0}}}} in [{schema._section}]"
        if schema.time is None:
            hint += ', or write family = "linear"'
        raise DataError(f"`{schema.target.name}` has negative values, but Poisson regression needs counts", hint)
    if has_unknown_origin(design, moments) and not design.settings.before_0_10:
        hint = 'if they are successive periods, name their start as entry = "..." in [task]'
        if schema._planned is not None:
            hint = "if they are successive periods, write Surv(start, stop, event) in `formula` and in `outcomes`"
        raise DataError(
            "some people or groups have several rows, and Cox regression must know from when each row is at risk",
            f"{hint}; if all are at risk from time 0, as two eyes are, write from_time_zero = true in [program]",
        )
    problems = dict[int, Problem]()
    for model in range(len(models)):
        products = _unpack_products(moments["products"][model], width)
        _require_consistent(_has_possible_counts(design, products))
        if not (obstacle := find_obstacle(design, products)):
            start = _unpack_products(moments["start"][model], width) if "start" in moments else products
            problems[model] = pose_problem(design, products, start)
        elif model == 0:
            missing = describe_missing(design, moments, min_cell)
            raise DataError(
                f"no regression can be fitted: {obstacle}" + f"; missing values: {missing} rows" * bool(missing),
                f"remove columns with many missing values from {name_screened_terms(schema)}"
                if missing
                else f"check the outcome, and `rows` in [{schema._section}]",
            )
    return problems


def _read_derivatives(problem: Problem, total: Arrays, model: int) -> Derivatives:
    """Extract one model's objective, gradient and information from the summed answers, for its estimated terms."""
    columns, information = problem.columns, unpack(total["information"][model], problem.design.width)
    objective, gradient = float(total["objective"][model]), total["gradient"][model]
    return Derivatives(objective, gradient[columns], information[np.ix_(columns, columns)])
