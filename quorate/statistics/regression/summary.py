"""A fitted regression as a result of a study: its coefficients, its method and its warnings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from quorate.statistics.inputs.design import Design
from quorate.statistics.regression.findings import collect_warnings, count_events
from quorate.statistics.regression.fit import Fit
from quorate.statistics.regression.inference import Inference, _format_lower_bound, infer
from quorate.statistics.regression.joint_tests import list_joint_tests
from quorate.statistics.regression.labels import Labels
from quorate.statistics.regression.withholding import list_withheld_terms
from quorate.statistics.results import Coefficient, Regression

NAMES = {"linear": "linear", "logistic": "logistic", "poisson": "Poisson", "cox": "Cox"}
_NOTES = {
    "empty": "no complete row",
    "constant": "constant",
    "constant within sites": "constant within each site",
    "aliased": "collinear with other terms",
}


def summarize_fit(fit: Fit, sites: Mapping[int, str], min_cell: int = 5) -> Regression:
    """Convert a fit into a `Regression` result with its coefficients, method and warnings.

    Args:
        sites: The name of each site, by its number.
        min_cell: The smallest count, other than 0, that is shown.
    """
    problem, inference = fit.model.problem, infer(fit)
    labels, incomplete = Labels(problem, sites), fit.count("rows") - problem.rows
    has_events = problem.design.family != "linear" and count_events(fit) > min_cell - 0.5
    if problem.design.family == "cox" and 0 < problem.rows - round(count_events(fit)) < min_cell:
        has_events = False
    recoding = problem.design.recoding
    is_rounded = recoding is not None and recoding.has_rules and min_cell > 1
    return Regression(
        family=problem.design.family,
        coefficients=tuple(_list_coefficients(fit, inference, labels, min_cell)),
        rows=problem.rows,
        events=round(problem.products[0, -1]) if has_events else None,
        incomplete_rows=None if is_rounded or 0 < incomplete < min_cell else incomplete,
        log_likelihood=inference.log_likelihood,
        dispersion=inference.dispersion,
        dispersion_is_lower_bound=problem.design._limits_residuals,
        iterations=fit.rounds,
        converged=fit.model.state.status == "converged",
        method=_describe_method(fit, inference),
        warnings=tuple(collect_warnings(fit, inference, labels, min_cell)),
        tests=tuple(list_joint_tests(fit, inference)),
    )


def describe_model(design: Design) -> str:
    """Return what is regressed, such as "logistic regression of `sick` = `yes`"."""
    schema, family = design.schema, design.family
    outcome = f"`{schema.target.name}`"
    if design._outcome is not None:
        outcome = f"`{design._outcome.label}`"
    elif schema.event is not None:
        outcome += f" = `{schema.target.categories[schema.event]}`"
    if schema.time is None:
        return f"{NAMES[family]} regression of {outcome}"
    entry = "" if schema.entry is None else f", at risk after `{schema.entry.name}`"
    if family == "cox":
        return f"Cox regression of the time `{schema.time.name}` until {outcome}{entry}"
    return f"Poisson regression of {outcome} with the exposure `{schema.time.name}`{entry}"


def _list_coefficients(fit: Fit, inference: Inference, labels: Labels, min_cell: int) -> Iterator[Coefficient]:
    """Yield the intercept, the predictors' terms, and last those of the sites."""
    problem, status = fit.model.problem, fit.model.state.status
    design, places = problem.design, {column: place for place, column in enumerate(problem.columns)}
    columns = range(int(design.family == "cox"), design.width)
    withheld = list_withheld_terms(problem, min_cell)
    for column in sorted(columns, key=lambda each: design.terms[each].kind == "site"):
        term, values = design.terms[column], dict[str, object](estimate=None)
        if (left_out := problem.left_out.get(column)) is not None:
            is_other = design._is_of_unlisted(column)
            is_absent = term.kind == "site" and term.level not in fit.sites
            if left_out.reason == "reference" or (left_out.reason == "empty" and (is_other or is_absent)):
                continue
            if _is_part_of_reference(design, column, labels):
                continue
            values["note"] = _NOTES[left_out.reason]
        elif column in withheld:
            values["note"] = "withheld"
        elif status == "running":
            values["note"] = "not converged"
        elif inference.is_infinite[places[column]]:
            values["note"] = "separation"
        else:
            values = inference.wald_test(places[column])
            if design.settings.ridge:
                values["p_value"] = None
            if inference.std_errors is not None and "alone" in fit.last and "std_error" not in values:
                values["note"] = "no interval: rests on one group"
            if term.kind == "number" and design.schema.predictors[term.predictor].is_date:
                values.setdefault("note", "per day")
        recoded = _describe_recoding(design, column, labels)
        if recoded and (left_out is not None or "note" not in values):
            values["note"] = recoded
        yield Coefficient.model_validate(labels.describe(column) | values)


def _is_part_of_reference(design: Design, column: int, labels: Labels) -> bool:
    """Return whether a term's category is merged into the reference, whose name then includes it."""
    term = design.terms[column]
    if term.kind != "category" or design.is_dropped(term.predictor):
        return False
    return design.find_merged_level(term.predictor, term.level) == labels._find_reference_level(term.predictor)


def _describe_recoding(design: Design, column: int, labels: Labels) -> str:
    """Return a note on how the screening has changed a term; "" if it has not."""
    term = design.terms[column]
    if design._is_term_dropped(column):
        return "left out to protect a few people"
    if any(design.find_merged_level(each.factor, each.place) != each.place for each in design._get_parts(column)):
        return "merged with another category"
    if term.kind != "category":
        return ""
    into = design.find_merged_level(term.predictor, term.level)
    if into != term.level:
        return f"merged with {labels.name_level(term.predictor, into)}"
    categories = enumerate(design.schema.predictors[term.predictor].categories)
    joined = [name for level, name in categories if level != into == design.find_merged_level(term.predictor, level)]
    return f"includes {', '.join(joined)}" if joined else ""


def _describe_changes(design: Design) -> Iterator[str]:
    """Yield sentences on how the fitted model differs from the one that was asked for."""
    recoding = design.recoding
    if recoding is None:
        return
    may_have_unlisted = False
    used = {each for column in range(design.width) for each in design._list_predictors(column)}
    for index in sorted(used - {-1}):  # -1 stands for the intercept and the sites
        variable = design.schema.predictors[index]
        unlisted = len(variable.categories)
        if recoding.is_dropped(index):
            yield f"To protect a few people, `{variable.name}` was left out, so no estimate is adjusted for it."
        elif any(recoding.is_merged(index, level) for level in range(unlisted)):
            yield f"Rare categories of `{variable.name}` were merged."
        elif unlisted:
            may_have_unlisted |= recoding.is_merged(index, unlisted)
    if may_have_unlisted:
        yield "Categories that are too rare to be named, if any, were counted with another one."


def _describe_method(fit: Fit, inference: Inference) -> str:
    """Return sentences on the model, the fitting and the intervals, for a paper's methods section."""
    design = fit.model.problem.design
    settings, model = design.settings, describe_model(design)
    sentences = [f"{model[0].upper()}{model[1:]}, on complete cases."]
    if design.schema._formula is not None:
        sentences.append(f"The formula is `{' '.join(design.schema._formula.text.replace('`', '').split())}`.")
        atoms = [design.schema._formula.outcome, *design.schema._formula.atoms]
        if any(atom.spline and atom.spline.kind == "poly" for atom in atoms):
            sentences.append("Polynomials are plain powers, not orthogonal.")
        if design.recoding is not None and design.recoding.has_rules and not all(atom.column for atom in atoms):
            sentences.append("Rare values for which a term is undefined, if any, count as missing.")
    if design.recoding is not None and design.recoding.has_rules and design.schema.time is not None:
        sentences.append("Rare negative times, if any, count as missing.")
    changes = list(_describe_changes(design))
    sentences += changes
    if design.family == "cox":
        ties = settings.ties.capitalize()
        sentences.append(f"The model is stratified by site, and tied times are handled by {ties}'s method.")
    elif settings.site_effects:
        sentences.append("Each site has an intercept of its own (fixed effects).")
    elif design.sites > 1:
        sentences.append("All sites share one intercept.")
    if design.sites > 1:
        sentences.append(
            "It was fitted by Newton's method on the sums of the sites' gradients and Hessians, which gives the same"
            f" estimates as the pooled rows{' with these changes' if changes else ''}."
        )
    if settings.ridge:
        sentences.append(
            f"A ridge penalty of {settings.ridge:g} shrinks the coefficients of the standardised predictors towards 0."
            " So the estimates are biased, the intervals are not confidence intervals, and no p-values are given."
        )
    if design.schema.has_groups:
        around = "describe the variability of the shrunken estimates" if settings.ridge else "are 95 % Wald intervals"
        has_clusters = fit.count("people") < fit.model.problem.rows
        kind = "cluster-robust by group" if has_clusters else "robust (sandwich estimator)"
        sentences.append(f"Standard errors are {kind}, and the intervals {around}.")
        if inference.t_df is not None and inference.std_errors is not None:
            correction = (
                "the one-step jackknife (CR3)" if "steps" in fit.last else "the factor groups / (groups - terms)"
            )
            sentences.append(
                f"The variances have a small-sample correction, {correction}, and intervals and p-values are from the t"
                f" distribution with {inference.t_df:.0f} degrees of freedom."
            )
    elif settings.ridge:
        sentences.append("They are 95 % credible intervals under the normal prior that corresponds to the penalty.")
    elif inference.t_df is not None:
        sentences.append("The 95 % confidence intervals and p-values are from the t distribution.")
    else:
        sentences.append("The 95 % confidence intervals and p-values are Wald's.")
    if inference.dispersion is not None and design._limits_residuals:
        sentences.append(
            f"Pearson's chi-squared per degree of freedom is at least {_format_lower_bound(inference.dispersion)}."
            " This is a lower bound, since sites with rules limit the residuals of the few people with the smallest"
            " expected counts. Estimates and standard errors don't depend on it."
        )
    elif inference.dispersion is not None:
        sentences.append(f"Pearson's chi-squared per degree of freedom is {inference.dispersion:.2f}.")
    if design.family == "poisson" and not design.schema.has_groups:
        sentences.append("The standard errors assume that the variance of a count equals its mean.")
    return " ".join(sentences)


def describe_predictions(design: Design) -> list[str]:
    """Return notes on what the predictions for new rows mean."""
    time, notes = design.schema.time, list[str]()
    if design.family == "cox":
        notes.append(
            "predictions are relative hazards, exp(coefficients times values): only their ratios within one site have a"
            " meaning"
        )
    elif design.family == "poisson":
        notes.append(f"predictions are expected counts{'' if time is None else f' per unit of `{time.name}`'}")
    elif design._outcome is not None:
        notes.append(f"predictions are means of `{design._outcome.label}`")
    if design.settings.site_effects:
        notes.append("predictions are for the average site: they have the mean of the site effects, weighted by rows")
    return notes
