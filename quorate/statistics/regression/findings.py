"""The warnings of a fitted regression: all that a reader must know before using its coefficients."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from quorate.core.warning_kinds import DataLimit, Expense, WarningText
from quorate.statistics.advice import name_model_terms, name_person
from quorate.statistics.inputs.design import MAX_ROUNDS
from quorate.statistics.regression.few_groups import has_few_groups, is_corrected
from quorate.statistics.regression.fit import Fit, describe_missing, format_count, has_unknown_origin, is_one_sided
from quorate.statistics.regression.inference import Inference
from quorate.statistics.regression.labels import Labels, list_names
from quorate.statistics.regression.problem import count_levels
from quorate.statistics.regression.withholding import list_withheld_terms
from quorate.tasks.columns.encoding import MOST_CATEGORIES

_ROWS_PER_TERM = 10  # Peduzzi et al., Journal of Clinical Epidemiology 49(12), 1996
_HIGH_INFLATION = 100.0


def collect_warnings(fit: Fit, inference: Inference, labels: Labels, min_cell: int) -> list[WarningText]:
    """Return the warnings, the most serious first.

    Args:
        min_cell: The smallest count that may be shown.
    """
    return [
        *_check_maximum(fit, inference, labels, min_cell),
        *_check_earlier_defaults(fit),
        *_check_rows(fit, labels, min_cell),
        *_check_terms(fit, labels),
        *_check_categories(fit, labels),
        *_check_uncertainty(fit, inference, min_cell),
    ]


def count_events(fit: Fit) -> float:
    """Return the number of events, or the sum of the counts; for logistic regression, the rows of the rarer outcome."""
    problem = fit.model.problem
    total = float(problem.products[0, -1])
    return min(total, problem.rows - total) if problem.design.family == "logistic" else total


def _check_maximum(fit: Fit, inference: Inference, labels: Labels, min_cell: int) -> Iterator[WarningText]:
    """Yield a warning if the fit has not converged, or has complete or quasi-complete separation."""
    problem, status = fit.model.problem, fit.model.state.status
    withheld = list_withheld_terms(problem, min_cell)
    infinite = [column for column in problem.columns[inference.is_infinite] if column not in withheld]
    terms = name_model_terms(problem.design.schema)
    if withheld:
        yield Expense(
            f"The intercept and the site effects are withheld: they would reveal a count below `min_cell = {min_cell}`,"
            " or the outcomes of a small site. The other estimates are adjusted for the sites."
        )
    if status == "running":
        remedy = "Raise `max_rounds` in [program]."
        if problem.design.settings.max_rounds >= MAX_ROUNDS:
            remedy = "Extreme values can be the cause. Raise `ridge` in [program], which shrinks the estimates."
        yield Expense(f"The fit has not converged in {fit.rounds} rounds, so no estimates are given. {remedy}")
    elif status == "separated":
        sums = problem.products[0, problem.columns]
        spread = np.sqrt(np.maximum(np.diag(problem.products)[problem.columns] - sums**2 / problem.rows, 0.0))
        sizes = np.abs(fit.model.state.coefficients) * spread
        main = [problem.columns[place] for place in np.argsort(-sizes) if sizes[place] >= sizes.max() / 4]
        yield DataLimit(
            f"Complete separation: the predictors, mainly {labels.list_terms(main)}, determine the outcome of every"
            " row. The likelihood has no maximum, so no estimates are given, and predictions are overconfident."
            f" Remove a predictor that gives the outcome away from {terms}, or set `ridge = 1.0` in [program]."
        )
    elif infinite:
        causes = "".join(f" {each}" for each in list(_describe_one_sided_levels(fit, labels, min_cell))[:5])
        remedy = (
            f"Let the sites join categories with `values` in site.toml, or remove the predictor from {terms}, or set"
            " `ridge = 1.0` in [program]."
        )
        if all(problem.design.terms[column].predictor < 0 for column in infinite):  # which `ridge` does not shrink
            remedy = "Leave `site_effects` out of [program], so that all rows count."
        yield DataLimit(
            "Quasi-complete separation: the likelihood has no maximum at finite coefficients of"
            f" {labels.list_terms(infinite)}, so no estimates of them are given.{causes}"
            f" The other estimates rest on the remaining rows. {remedy}"
        )


def _describe_one_sided_levels(fit: Fit, labels: Labels, min_cell: int) -> Iterator[str]:
    """Yield a sentence for each category or site in which every row, or no row, has an event."""
    problem = fit.model.problem
    for factor in problem.design.factors:
        for level, (rows, total) in count_levels(problem.products, factor).items():
            is_shown = rows >= min_cell and not (factor.predictor < 0 and list_withheld_terms(problem, min_cell))
            if is_shown and is_one_sided(problem.design, rows, total):
                name = f"{labels.name_variable(factor.predictor)}[{labels.name_level(factor.predictor, level)}]"
                role = ", the reference," * (level == labels.find_reference(factor))
                yield f"{'Every' if total > 0.5 else 'No'} row with `{name}`{role} has an event."


def _check_earlier_defaults(fit: Fit) -> Iterator[WarningText]:
    """Yield a warning if a resumed study keeps a default of version 0.9 that can give wrong numbers."""
    problem = fit.model.problem
    design = problem.design
    if not design.settings.before_0_10:
        return
    start = "This study began before version 0.10, and keeps that version's"
    if has_unknown_origin(design, fit.moments):
        yield DataLimit(
            f"{start} assumption that each of a person's rows is at risk from time 0. A new run asks about that."
        )
    is_model_based = design.family == "poisson" and not design.schema.has_groups and design.settings.robust is None
    if is_model_based or (design.schema.has_groups and has_few_groups(fit)):
        yield DataLimit(f"{start} standard errors, which can be too small. A new run corrects them.")


def _check_rows(fit: Fit, labels: Labels, min_cell: int) -> Iterator[WarningText]:
    """Yield warnings on rows and sites that were left out."""
    design = fit.model.problem.design
    if missing := describe_missing(design, fit.moments, min_cell):
        lost = format_count(fit.count("rows") - fit.model.problem.rows, min_cell)
        heading = "Missing values"
        never_at_risk = ""
        if design.schema.entry is not None and fit.moments["missing"][-1]:
            never_at_risk = f" The time counts as missing if `{design.schema.entry.name}` is missing or equals it."
        if design.recoding is not None and design.recoding.has_rules:  # these sites round down
            lost = f"at least {lost}"
            heading = "Missing values, at least"
        yield DataLimit(
            f"Only complete rows are used, which leaves out {lost} rows and can bias the estimates. {heading}:"
            f" {missing} rows.{never_at_risk}"
        )
    if design.family == "poisson" and design.schema.time is not None and (zeros := fit.count("zero_times")):
        yield DataLimit(
            f"`{design.schema.time.name}` is 0 in {format_count(zeros, min_cell)} rows, which are left out."
        )
    if lost_sites := [labels.name_level(-1, site) for site, has_rows in fit.sites.items() if not has_rows]:
        subject = "Sites {} have" if len(lost_sites) > 1 else "Site {} has"
        yield DataLimit(f"{subject.format(list_names(lost_sites))} no complete row, and no influence on the estimates.")


def _check_terms(fit: Fit, labels: Labels) -> Iterator[WarningText]:
    """Yield warnings on constant, collinear and nearly collinear terms."""
    problem = fit.model.problem
    for reason, where in (("constant", "in all complete rows"), ("constant within sites", "within each site")):
        columns = [column for column, each in problem.left_out.items() if each.reason == reason]
        columns = [each for each in columns if not problem.design._is_term_dropped(each)]
        if columns:
            yield DataLimit(f"Left out because of having one value {where}: {labels.list_terms(columns)}.")
    for column, each in problem.collinear.items():
        others = labels.list_terms(each.others) + " and the sites" * (problem.design.family == "cox")
        effect = "is left out, and the others include its effect"
        effect = effect if column in problem.left_out else "shares their effect as the penalty decides"
        yield DataLimit(
            f"Collinearity: {labels.list_terms([column])} is a linear combination of {others}. It {effect}."
        )
    # A column is bound to correlate with its own square and its interactions.
    design = problem.design
    reused = {
        each for column in problem.columns if design._get_parts(column) for each in design._list_predictors(column)
    }
    terms = [design.terms[column] for column in problem.columns]
    is_number = np.array([each.kind == "number" and each.predictor not in reused for each in terms], dtype=bool)
    if len(inflated := problem.columns[(problem.inflation > _HIGH_INFLATION) & is_number]) and not problem.collinear:
        yield DataLimit(
            f"Near collinearity: the variance inflation factors of {labels.list_terms(inflated)} exceed"
            f" {_HIGH_INFLATION:g}, so their single estimates are unstable."
        )


def _check_categories(fit: Fit, labels: Labels) -> Iterator[WarningText]:
    """Yield warnings on empty or merged categories, and on replaced reference categories."""
    problem, empty = fit.model.problem, list[int]()
    for factor in problem.design.factors:
        if factor.predictor < 0 or problem.design.is_dropped(factor.predictor):
            continue
        name, levels = labels.name_variable(factor.predictor), count_levels(problem.products, factor)
        other = len(factor.columns)
        has_rows = [problem.design.find_merged_level(factor.predictor, level) in levels for level in range(other + 1)]
        empty += [column for level, column in factor.columns.items() if not has_rows[level] and level != other]
        if len(levels) == 1:
            yield DataLimit(f"Left out because of having one category in all complete rows: `{name}`.")
        elif not has_rows[factor.reference]:
            wanted, used = (
                labels.name_level(factor.predictor, each) for each in (factor.reference, labels.find_reference(factor))
            )
            yield DataLimit(f"No complete row has `{name}[{wanted}]`, so the reference is `{name}[{used}]` instead.")
        if other in levels:
            yield Expense(
                f"`{name}[{labels.name_level(factor.predictor, other)}]` joins the categories that are not among the"
                f" {MOST_CATEGORIES} most frequent, too rare to be named by a site, or missing from the recipe's list."
                f" To choose the categories, list them as `{name} = [...]` below"
                f" [{problem.design.schema._section}.categories]."
            )
    if empty:
        yield DataLimit(f"No complete row has these categories, so they have no estimate: {labels.list_terms(empty)}.")


def _check_uncertainty(fit: Fit, inference: Inference, min_cell: int) -> Iterator[WarningText]:
    """Yield warnings on missing standard errors, and on too few events."""
    problem = fit.model.problem
    design, terms = problem.design, int((problem.columns > 0).sum())
    if fit.model.state.status != "converged":
        return
    if inference.std_errors is None:
        cause = "the model fits all rows exactly. Choose fewer terms."
        if design.schema.has_groups and fit.count("people") < 2:
            cause = f"all rows are of one group. Choose another column as {name_person(design.schema)}."
        elif is_corrected(fit) and "steps" not in fit.last and fit.count("people") <= len(problem.columns):
            cause = "sites with rules need more groups than terms. Choose fewer terms."
        yield DataLimit(f"No standard errors are given: {cause}")
    events = count_events(fit)
    if design.family != "linear" and events < _ROWS_PER_TERM * terms and not design.settings.ridge:
        what = "rows with the rarer outcome" if design.family == "logistic" else "events"
        yield DataLimit(
            f"There are {format_count(round(events), min_cell)} {what} for {terms} term{'s' * (terms > 1)}. With fewer"
            f" than {_ROWS_PER_TERM} per term, estimates tend to be too large, and intervals may be unreliable."
        )
