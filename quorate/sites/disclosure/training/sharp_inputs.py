"""Finds the inputs by which a server can draw a line between two people. Sites with rules never agree on such inputs.

A repair keeps `min_cell` within one run. But two runs whose lines differ slightly differ by the people in between.
"""

from __future__ import annotations

from collections.abc import Iterator

from pydantic import ValidationError

from quorate.federated.statistics.catalog import trains_model
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.training.update_rules import uses_dp_sgd
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.tasks.columns.derived_choice import PROTECTED_HARMONICS
from quorate.tasks.columns.encoding import Feature


def describe_sharp_inputs(recipe: Recipe, rules: Rules) -> str:
    """Return a clause on the keys of a recipe's `features` that need the operator's approval; "" if none does."""
    if rules.min_cell == 1 or rules.limits_epsilon or uses_dp_sgd(recipe):
        return ""
    if not recipe.task_properties.reads_table or not trains_model(recipe.program.keywords):
        return ""
    keys = set[str]()
    for entry in recipe.tables["task"].get("features") or ():
        try:
            keys.update(_find_sharp_keys(Feature.model_validate(entry)))
        except ValidationError:  # the task refuses it
            continue
    if not keys:
        return ""
    return f"`features` with {' and '.join(sorted(keys))}, by which two similar runs can differ in one person"


def require_reviewed_inputs(offered: Recipe, settled: Recipe, rules: Rules) -> None:
    """Raise `RuleBroken` for sharp inputs that the server has chosen after the site decided on the `offered` recipe."""
    task = offered.tables["task"]
    if "weights" in task:  # the operator has approved a model that may compute anything
        return
    if task.get("features") == settled.tables["task"].get("features"):
        return
    sharp = describe_sharp_inputs(settled, rules)
    if sharp:
        raise RuleBroken(
            f"`min_cell = {rules.min_cell}`, and the server has settled {sharp}: begin a new run in whose agreement"
            " this site takes part, or write [[task.features]] in the recipe for the operator to approve"
        )


def _find_sharp_keys(feature: Feature) -> Iterator[str]:
    if feature.knots:
        yield "`knots`"
    if feature.holidays:
        yield "`holidays`"
    if max(feature.season, feature.hours) > PROTECTED_HARMONICS:
        yield f"`season` or `hours` above {PROTECTED_HARMONICS}"
    # A tail is flatter than a limited first input, which the repair clears if it is a step. `spread` is only a factor.
    if feature.reach is not None and not feature.limited:
        yield "`reach` beside `limited = false`"
