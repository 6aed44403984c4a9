"""Refuses a new run whose codec, aggregator or code can't give the result that it promises."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators import aggregator_name, trusted_argument, trusted_rank
from quorate.exchange.codecs import CollectiveCodec
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.cast import Cast
from quorate.exchange.codecs.common.properties import is_placeholder, keeps_residual
from quorate.runs.recipe.attackers import describe_outvoting
from quorate.runs.recipe.builders import build_codec_chain
from quorate.runs.recipe.recipe import Recipe, check

_ENTRIES = 1 << 20
_ROUNDING = 0.1  # the bounds of 8-bit codecs are far below this share of an update's energy, and those of 4 bits above
_TRUST_NOBODY = 'name = "caf" in [aggregator], which trusts nobody'


def require_sound_exchange(recipe: Recipe, size: int, members_change: bool) -> None:
    """Refuse a biased codec without error feedback, a trusted worker that may be absent, and an outvoted code.

    Raises:
        RecipeError: With the line to add or change.
    """
    for kind in ("codec", "site_codec"):
        _require_error_feedback(recipe, size, kind)
    _require_trusted_worker(recipe, size, members_change)
    if outvoting := describe_outvoting(recipe, size):
        raise RecipeError(
            f"{outvoting}, so the code would take their forgery for the true gradient",
            "a larger `s` in [code], or fewer attackers in [adversary]",
        )


def require_effective_attack(recipe: Recipe, size: int) -> None:
    """Refuse a federation whose attackers would send honest updates, so that any defence would seem to work."""
    exchange = recipe.exchange
    if exchange.adversary is None or exchange.injects_at_aggregation or not recipe.plan(size).federated:
        return
    if getattr(exchange.adversary.attack, "needs_other_updates", False):
        raise RecipeError(
            f"the attack `{recipe.tables['attack']['name']}` needs the updates of other clients, but each client knows"
            " only its own, and so would send an honest one",
            'an attack that needs no others, such as name = "sign_flip" in [attack]; or leave out [attack]',
        )


def _require_error_feedback(recipe: Recipe, size: int, kind: str) -> None:
    """Refuse codecs that drop a part of each update for good, if the run could keep it."""
    tables = recipe.tables.get(kind)
    if not tables or recipe.plan(size).corrects_codec or getattr(recipe.exchange.aggregator, "takes_signs", False):
        return
    codec = build_codec_chain(kind, tables, recipe.folder)
    if not is_biased(codec):
        return
    try:
        check(replace(recipe, tables={**recipe.tables, kind: [{"name": "error_feedback"}, *tables]}))
    except RecipeError:  # such as with activations, whose residual belongs to other samples
        return
    raise RecipeError(
        f"{codec} is biased: without error feedback, what it leaves out of an update is lost, and the training may"
        " diverge or end with another model",
        f'put [[{kind}]] name = "error_feedback" first; to study the codec alone, add decay = 0 to that table',
    )


def is_biased(codec: Any) -> bool:
    """Return whether a codec declares an error that is more than rounding, and that does not average out."""
    if isinstance(codec, Chain):
        return any(map(is_biased, codec.parts))
    if is_placeholder(codec) or keeps_residual(codec) or isinstance(codec, CollectiveCodec | Cast):
        return False
    return hasattr(codec, "bound") and not codec.unbiased and _ROUNDING < codec.bound(_ENTRIES) < inf


def _require_trusted_worker(recipe: Recipe, size: int, members_change: bool) -> None:
    """Refuse an aggregator that trusts one worker, unless each step has that worker's update."""
    of_groups = recipe.tables.get("code", {}).get("aggregator")
    if of_groups is not None and trusted_argument(registry.find("aggregator", of_groups)) is not None:
        raise RecipeError(
            f"`{of_groups}` trusts one worker, but the code gives it the results of groups",
            'aggregator = "geometric_median" in [code]',
        )
    aggregator, plan = recipe.exchange.aggregator, recipe.plan(size)
    rank = trusted_rank(aggregator)
    if rank is None or "topology" in recipe.tables:  # peers trust themselves
        return
    trust = f"`{aggregator_name(aggregator)}` trusts worker {rank}"
    if not 0 <= rank < plan.trainers:
        raise RecipeError(
            f"{trust}, but the ranks 0 to {plan.trainers - 1} train",
            f"{trusted_argument(aggregator)} = 0 in [aggregator]",
        )
    if not plan.synchronous_rounds and (plan.federated or plan.nondeterministic):
        raise RecipeError(
            f"{trust}, but `{recipe.tables['program']['name']}` combines the first updates that arrive, with or without"
            " the trusted one",
            _TRUST_NOBODY,
        )
    faults = [each for each in recipe.cluster.event if each.kind in ("crash", "cut", "join")]
    may_move = members_change or any(min(each.ranks) <= rank for each in faults)
    if may_move and plan.collective:
        raise RecipeError(f"{trust}, but another worker takes that rank if one leaves", _TRUST_NOBODY)
