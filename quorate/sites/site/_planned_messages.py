"""Completes the description of a request by what follows from the resolved recipe: its defaults, and what leaves."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from quorate.federated.statistics.catalog import trains_model
from quorate.runs.federation.common_task import is_settled
from quorate.runs.recipe._definition import SETTINGS
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.site import violations
from quorate.sites.site._request import describe_settings
from quorate.sites.site.costs import server_adds_noise
from quorate.sites.site.rules import Rules

_TECHNICAL = ("cluster", "simulator", "processes", "record", "federation")
"""Tables whose many defaults would bury the request."""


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
    main, others = describe_settings(shown)
    others["Not listed"] = "settings that have their default value"
    if not is_settled(recipe):
        main.setdefault("Predictors", "all other columns that this site's rules allow")
        main["Encoding"] = "the server settles categories and scales of these columns later, from the sites' counts"
    main["min_cell that applies"] = f"{max(rules.min_cell, recipe.study.min_cell)} (this site's: {rules.min_cell})"
    if recipe.plan(recipe.workers).federated:
        main["What may leave"] = "; ".join(_list_contents(recipe, rules))
    return main | others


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
        if not rules.limits_epsilon or (rules.trust_server_noise and server_adds_noise(recipe.privacy)):
            yield "the training loss"
    if recipe.privacy.auditors:
        yield "each update for an auditor, who can read it"
    if rules.limits_epsilon:  # the exit gate withholds all that has no noise
        return
    if recipe.federation.compare_data:
        yield "which columns differ from those of others" if trains else "a coarse description of each column used"
    if not trains:
        yield "the regression's sums over the rows, in each iteration"
    yield "measures of the model's quality, with histograms of its predictions"
    if recipe.study.folds or recipe.study.leave_one_site_out:
        yield "the same for each further model of the validation"
    if recipe.study.describe or (recipe.study.describe is None and not trains):
        yield "a table of the cohort by outcome and site"
        if recipe.tables["task"].get("time"):
            yield "counts for survival curves"
