"""What an operator is told before a site computes with its people's true values, however extreme these are."""

from __future__ import annotations

from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.training.update_rules import asks_for_true_rows
from quorate.sites.home.rules import Rules

TITLE = "True values"
"""The title of the question in a request, and the item of `Overlap.covers` that approves it."""

_OF_TRAINING = (
    "Your approval lets this site train and score the model on its true rows. The updates and the model can then show"
    " the values of a person with a rare category or an extreme number. Approve only if you trust all who get the"
    " model."
)
_OF_STUDY = (
    "Your approval lets exact sums of the true values leave, and exact medians and quartiles if the study has them."
    " No value is limited or rounded, whatever `max_leverage` says. If a person has an extreme value, more decimals or"
    " far more rows than all others, or alone departs from a relation of columns, the analyst can work out that value"
    " from these"
    " sums, and also the person's outcome and other columns. Approve only if you trust the analyst not to."
)
_OF_METRICS = (
    "Your approval lets the model be scored on the true rows. The sums and histograms behind its metrics can show the"
    " outcome of a person with an unusual prediction or a very large error."
)


def describe_true_values(recipe: Recipe, rules: Rules) -> str:
    """Return what can leave once a person has approved this recipe; "" if its approval does not cover true values."""
    if rules.min_cell == 1 or rules.limits_epsilon:
        return ""
    if asks_for_true_rows(recipe, rules):
        return _OF_TRAINING
    if recipe._fits_regression:
        return f"{_OF_STUDY} {_OF_METRICS}"
    return _OF_METRICS
