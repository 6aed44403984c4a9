"""Completes the description of a request by what follows from the resolved recipe: its defaults, and what leaves."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from quorate.core.pinned_weights import read_pinned_digest
from quorate.federated.fixed_model import SPLITS
from quorate.federated.statistics.catalog import trains_model
from quorate.runs.federation.common_task import is_settled
from quorate.runs.recipe.definition import SETTINGS
from quorate.runs.recipe.plans import find_plan
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure import violations
from quorate.sites.disclosure.requests.questions import list_dangers
from quorate.sites.home.costs import server_adds_noise
from quorate.sites.home.promise import PROMISE, describe_promise
from quorate.sites.home.request import MODEL, _format_value, describe_settings
from quorate.sites.home.rules import Rules
from quorate.tasks.disclosure.tables.plan import AnalysisPlan

_TECHNICAL = ("cluster", "simulator", "processes", "record", "federation")
"""Tables whose many defaults would bury the request."""
_OUTPUTS = {
    "cohort": "a table of the cohort by outcome, by site, and by any of the plan's categories",
    "medians": "medians and quartiles",
    "curves": "survival curves, by any of the plan's categories",
    "unadjusted": "a model of each predictor alone",
    "site_effects": "an intercept for each site, which reveals this site's own sums",
    "leave_one_site_out": "a model without each site, which reveals this site's own sums",
}


def describe_request(whole: Mapping[str, Any], recipe: Recipe, rules: Rules) -> dict[str, str]:
    """Return what a recipe asks of this site, as texts by title; no data are read.

    Args:
        whole: The recipe's tables, as the server has sent them.
    """
    shown = {**whole, "task": recipe.tables["task"], "program": recipe.tables["program"]}
    for name in _TECHNICAL:
        defaults = SETTINGS[name]().model_dump(mode="json")
        table = whole.get(name)
        if isinstance(table, Mapping):
            shown[name] = {key: each for key, each in table.items() if each != defaults.get(key)}
    plan = find_plan(recipe)
    first = {PROMISE: str(describe_promise(rules))}
    dangers = list_dangers(recipe, rules)
    if dangers:
        first["Can expose a person"] = _format_value(" ".join(dangers))
    digest = read_pinned_digest(recipe.tables["task"].get("weights"))
    if digest is not None:
        first[MODEL] = f"the safetensors file with the SHA-256 {digest}"
        shown["task"] = recipe._without_weights().tables["task"]
    if recipe._evaluates_model:
        rows = SPLITS[recipe.program.keywords["split"]]
        first["No training"] = f"the sites only score this model, on {rows}; no update leaves"
    if plan is not None:
        first |= _describe_plan(plan)
        shown.pop("plan", None)
        shown["task"] = {key: each for key, each in shown["task"].items() if key not in ("plan", "rows", "predictors")}
    main, others = describe_settings(shown)
    main = first | main
    if recipe.task_properties.reads_table:
        main["People are counted"] = _describe_counting(recipe, rules)
    others["Not listed"] = "only settings that have their default value"
    if not is_settled(recipe):
        if plan is None:
            main.setdefault("Predictors", "all other columns that this site's rules allow")
        main["Encoding"] = "the server settles categories and scales of these columns later, from the sites' counts"
    main["min_cell that applies"] = f"{max(rules.min_cell, recipe.study.min_cell)} (this site's: {rules.min_cell})"
    if recipe.plan(recipe.workers).federated:
        main["What may leave"] = "; ".join(_list_contents(recipe, rules))
    return main | others


def _describe_counting(recipe: Recipe, rules: Rules) -> str:
    if rules.person:
        return f"by this site's column {_format_value(rules.person)}"
    if violations._counts_rows(recipe, rules):
        return (
            "not at all: this site counts rows, so one person with several rows can pass `min_cell` alone. If a column"
            ' identifies people, write person = "..." in the rules'
        )
    group = _format_value(recipe.tables["task"]["group"])
    return f"by the column {group}, as the recipe says. Check that it identifies people, or set `person` in the rules"


def _describe_plan(plan: AnalysisPlan) -> dict[str, str]:
    """Return all that the approval of a plan allows, as texts by title."""
    criteria = f"meet {_format_value(plan.rows)}, and " if plan.rows else ""
    events = f", with the events {_format_value(plan.events)}" if plan.events else ""
    subgroups = f"the people with any one value of {_format_value(plan.subgroups)}" if plan.subgroups else "none"
    outputs = ["models of any of these terms, with their tests and metrics", *(_OUTPUTS[each] for each in plan.outputs)]
    if plan.times:
        outputs.append(f"the curves' times are {_format_value(plan.times)}")
    if plan.risk_at:
        outputs.append(f"risks at the times {_format_value(plan.risk_at)}")
    if plan.exact_extremes:
        outputs.append(f"the extremes of {_format_value(plan.exact_extremes)} are not tested")
    if plan.folds:
        outputs.append(f"cross-validations in {plan.folds} folds")
    return {
        "Analysis plan": (
            f"{_format_value(plan.name)} ({plan.id[:12]}). One approval covers all studies within it, until"
            " `quorate federation approve --withdraw`"
        ),
        "Plan's people": (
            f"the rows of {_format_value(plan.file)} that {criteria}have values of {_format_value(plan.columns)}"
        ),
        "Plan's outcomes": _format_value(plan.outcomes) + events,
        "Plan's terms": _format_value(plan.terms),
        "Plan's subgroups": subgroups,
        "Plan's outputs": "; ".join(outputs),
    }


def _list_contents(recipe: Recipe, rules: Rules) -> Iterator[str]:
    """Yield a noun phrase for each kind of content that the server may ask for."""
    trains = trains_model(recipe.program.keywords)
    if violations._sends_rows(recipe):
        yield "the training rows themselves, encrypted"
    yield "the number of rows"
    if not is_settled(recipe):
        yield "names of columns and of frequent categories, and a histogram of each column"
    if trains:
        yield "an update of the model in each round"
        allows_loss = not rules.limits_epsilon or (rules.trust_server_noise and server_adds_noise(recipe.privacy))
        if allows_loss and not (recipe.privacy._keeps_results and recipe.privacy.noise_multiplier):
            yield "the training loss"
    if recipe.privacy.auditors:
        yield "each update for an auditor, who can read it"
    if rules.limits_epsilon:  # the exit gate withholds all that has no noise
        return
    by_site = not recipe.privacy._keeps_results
    if recipe._evaluates_model:
        if recipe.federation.compare_data:
            yield "which columns differ from the server's"
        scope = "pooled and for this site" if by_site else "pooled"
        yield f"measures of the model's quality, {scope}, with histograms of its predictions"
        return
    if recipe.federation.compare_data:
        if trains:
            yield "which columns differ from those of others"
        elif by_site:
            yield "a coarse description of each column used"
        else:
            yield "a coarse description of each column used, pooled, and which of this site's columns look wrong"
    if not trains:
        yield "the regression's sums over the rows, in each iteration"
    yield "measures of the model's quality, with histograms of its predictions"
    if recipe.study.folds or recipe.study.leave_one_site_out:
        yield "the same for each further model of the validation"
    if recipe.study.describe or (recipe.study.describe is None and not trains):
        yield "a table of the cohort by outcome and site" if by_site else "a table of the cohort by outcome"
        if recipe.tables["task"].get("time"):
            yield "counts for survival curves"
