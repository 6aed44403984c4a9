"""Whether a run withstands its Byzantine workers."""

from __future__ import annotations

from quorate.exchange.aggregators import aggregator_name, configured_f
from quorate.runs.recipe.recipe import Recipe


def too_many_attackers(recipe: Recipe, size: int) -> str:
    """Return a sentence if a run has more Byzantine workers than its defence withstands; otherwise ""."""
    adversary, aggregator = recipe.adversary(size), recipe.exchange.aggregator
    if adversary is None:
        return ""
    plan = recipe.plan(size)
    if outvoted := dict(plan.summary).get("attack"):
        return outvoted
    if "code" in recipe.tables or adversary.f <= configured_f(aggregator):
        return ""
    return (
        f"{adversary.f} Byzantine workers attack, and `{aggregator_name(aggregator)}` withstands"
        f" {configured_f(aggregator)}"
    )
