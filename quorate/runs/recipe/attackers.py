"""Whether a run withstands its Byzantine workers."""

from __future__ import annotations

from quorate.exchange.aggregators import aggregator_name, configured_f, trusted_rank
from quorate.runs.recipe.recipe import Recipe


def describe_outvoting(recipe: Recipe, size: int) -> str:
    """Return a sentence if Byzantine workers have the majority of a code's group; otherwise ""."""
    return dict(recipe.plan(size).summary).get("attack", "")


def too_many_attackers(recipe: Recipe, size: int) -> str:
    """Return a sentence if a run has more Byzantine workers than its defence withstands; otherwise ""."""
    adversary, aggregator = recipe.adversary(size), recipe.exchange.aggregator
    if adversary is None:
        return ""
    if outvoting := describe_outvoting(recipe, size):
        return outvoting
    if "code" in recipe.tables:
        return ""
    name, trusted = aggregator_name(aggregator), trusted_rank(aggregator)
    if "topology" not in recipe.tables and trusted in adversary.byzantine(adversary.start, size):
        return f"`{name}` trusts worker {trusted}, which attacks"
    if adversary.f <= configured_f(aggregator):
        return ""
    return f"{adversary.f} Byzantine workers attack, and `{name}` withstands {configured_f(aggregator)}"
