"""A study in sentences: warnings, the main results, and the methods."""

from __future__ import annotations

import re
import tomllib
from collections import Counter

from quorate.runs.report.run_record import RunRecord
from quorate.runs.report.study.cohort import count_rows
from quorate.runs.report.study.measures import (
    MOST_SITES,
    choose_main_measure,
    find_measure,
    name_design,
    name_site,
    sort_validations,
)
from quorate.runs.report.study.numbers import count_things, format_percent
from quorate.statistics.results import Regression, Study, Validation

FAMILIES = {"linear": "Linear", "logistic": "Logistic", "poisson": "Poisson", "cox": "Cox"}
_SETTINGS = {
    "leave_one_site_out": "At sites that were left out of the fit",
    "cross_validation": "In cross-validation",
    "external": "For the unchanged model",
    "held_out": "On held-out rows",
    "overlapping": "On test rows that repeat training rows, which is optimistic",
    "apparent": "On the rows of the fit, which is optimistic",
}


def as_sentence(text: str) -> str:
    """Return a message with a capital letter and a full stop; a first word that may be a name stays as it is."""
    text = text.strip()
    if re.match(r"[a-z']+ ", text):
        text = text[0].upper() + text[1:]
    return text if text.endswith((".", "?", "!")) else f"{text}."


def list_warnings(study: Study, on_data: object = None) -> list[str]:
    """Return the warnings that a reader must know before using a study's results.

    Args:
        on_data: The entry `data_warnings` of `run.json`.
    """
    found = list(map(str, on_data)) if isinstance(on_data, list) else []
    if (regression := study.regression) is not None:
        found += regression.warnings
        if not regression.converged and not any("converge" in each for each in found):
            found.insert(0, f"The fit did not converge in {count_things(regression.iterations, 'iteration')}.")
    found += [each for validation in sort_validations(study) for each in validation.warnings]
    return list(dict.fromkeys(map(as_sentence, found)))


def list_findings(study: Study) -> list[str]:
    """Return sentences on the size of the study and its main results."""
    rows = None if study.cohort is None else count_rows(study.cohort)
    sites = count_things(len(study.sites), "site")
    found = [f"{sites} took part" + ("." if rows is None else f", with {count_things(rows, 'row')}.")]
    if study.regression is not None:
        found[0] += f" {_describe_fit(study.regression)}"
    elif study.event is not None:
        found[0] += f" The event is {study.target} = {study.event}."
    validations = sort_validations(study)
    found += filter(None, (_describe_performance(study, each) for each in validations))
    found += [_describe_gains(each) for each in validations if each.gains][:1]
    return found


def describe_quality(study: Study) -> str:
    """Return the main measure of the most demanding validation, for a table's cell; "" if there is none."""
    for validation in sort_validations(study):
        if (name := choose_main_measure(validation)) is not None and name in validation.pooled.measures:
            measure, setting = find_measure(name), _SETTINGS[validation.design]
            value = measure.format(validation.pooled.measures[name])[0]
            return f"{measure.title} {value} {setting[0].lower()}{setting[1:]}"
    return ""


def _describe_fit(regression: Regression) -> str:
    """Return a sentence with the numbers of rows and events to which the regression was fitted."""
    text = f"The regression was fitted to {count_things(regression.rows, 'row')}"
    if regression.events is not None:
        text += f" with {count_things(regression.events, 'event')}"
        if regression.family != "poisson" and regression.rows:
            text += f" ({format_percent(regression.events / regression.rows)})"
    return f"{text}."


def _describe_performance(study: Study, validation: Validation) -> str:
    """Describe the main metric pooled over all sites, and its range by site; "" if there is none."""
    name = choose_main_measure(validation)
    if name is None or name not in validation.pooled.measures:
        return ""
    measure = find_measure(name)
    value, interval = measure.format(validation.pooled.measures[name])
    text = f"{_SETTINGS[validation.design]}, the {measure.title} was {value}{f' (95% CI {interval})' * bool(interval)}."
    by_site = [(each.measures[name], site) for site, each in validation.by_site.items() if name in each.measures]
    if len(by_site) > 1 and validation is sort_validations(study)[0]:
        by_site.sort(key=lambda each: each[0].value)
        low, high = (
            f"{measure.format(each)[0]} ({name_site(study, site)})" for each, site in (by_site[0], by_site[-1])
        )
        among = f"Among the {len(by_site)} sites that report it" if len(by_site) < len(study.sites) else "By site"
        text += f" {among}, it ranged from {low} to {high}."
    return text


def _describe_gains(validation: Validation) -> str:
    """Describe at how many sites the federated model was better or worse than the site's own, or undecided."""
    counts = Counter[str](gain.verdict for gain in validation.gains.values())
    words = {"better": "it was better", "worse": "it was worse", "can't tell": "the data can't tell"}
    parts = [f"{text} at {count_things(counts[verdict], 'site')}" for verdict, text in words.items() if counts[verdict]]
    return f"Is the federated model better than a site's own? {as_sentence('; '.join(parts))}"


def describe_methods(study: Study, record: RunRecord) -> list[str]:
    """Return paragraphs for a paper's section on methods."""
    names = f" ({', '.join(name for _, name in sorted(study.sites.items()))})" * (len(study.sites) <= MOST_SITES)
    text = (
        f"Data of {count_things(len(study.sites), 'site')}{names} were analysed with Quorate"
        f" {record.facts.get('quorate', '')}. "
    )
    if record.virtual:
        text += "The sites were simulated on one machine, which held all rows."
    else:
        text += "Rows stayed at their sites, which sent aggregates only."
    if _uses_secure_aggregation(record):
        text += " Sums over sites were computed by secure aggregation."
    if study.cohort is not None:
        text += (
            " Numeric variables are described by mean and standard deviation, and categories by count and percentage."
            + f" Counts from 1 to {study.cohort.min_cell - 1} are withheld." * (study.cohort.min_cell > 1)
        )
    if study.survival:
        text += " Survival was estimated by the Kaplan-Meier method on a common grid of times."
    paragraphs, said = [text], set[str]()
    if study.regression is not None and study.regression.method:
        paragraphs.append(study.regression.method)
    for validation in sort_validations(study):
        new = [each for each in re.split(r"(?<=\.) (?=[A-Z])", validation.method) if each and each not in said]
        said.update(new)
        if new:
            paragraphs.append(f"{name_design(validation)}: {' '.join(new)}")
    return paragraphs


def _uses_secure_aggregation(record: RunRecord) -> bool:
    try:
        privacy = tomllib.loads(record.recipe).get("privacy")
    except (ValueError, RecursionError):
        return False
    return isinstance(privacy, dict) and bool(privacy.get("secure_aggregation"))
