"""Rejects a [study] that does not fit the other tables of its recipe; this needs no data."""

from __future__ import annotations

from dataclasses import replace

from quorate.core.errors import RecipeError
from quorate.core.registry import component_name
from quorate.core.settings import StudySettings
from quorate.federated.algorithms import Averaging
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.runs.recipe import builders
from quorate.runs.recipe.definition import Recipe
from quorate.runs.recipe.study_requests import MAX_SITES, has_study, is_trained, trains_folds

_WITHOUT = "leave out `folds` and `leave_one_site_out`"
_WHOLE_MODELS = ("replicated", "chosen")


def check_study(recipe: Recipe) -> None:
    """Refuse a [study] that does not fit the recipe's other tables, or would have no effect.

    Raises:
        RecipeError: With what to write.
    """
    if not is_trained(recipe):
        return
    study, plan, name = recipe.study, recipe.plan(recipe.workers), recipe.tables["program"]["name"]
    if (study.times or study.curves_by) and not study.describe:
        raise RecipeError("`times` and `curves_by` in [study] belong to the cohort's description", "describe = true")
    if not has_study(recipe):
        changed = [key for key in ("min_cell", "units") if getattr(study, key) != getattr(StudySettings(), key)]
        if changed and not recipe.compares_clients:
            raise RecipeError(f"`{changed[0]}` in [study] has no effect, as nothing is evaluated by site", "folds = 5")
        return
    if plan.replicated_data or not (plan.federated or plan.workload in _WHOLE_MODELS):
        raise RecipeError(f"[study] is not possible with `{name}`", 'name = "synchronous_sgd" or "federated"')
    if recipe.privacy.noise_multiplier > 0 or recipe.privacy.example_noise_multiplier > 0:
        raise RecipeError(
            "[study] reveals figures without noise, and each fold would spend the privacy budget again",
            "leave out [study], or differential privacy",
        )
    if trains_folds(recipe):
        for problem, holds, hint in _list_conflicts(recipe):
            if holds:
                raise RecipeError(f"the additional training runs of [study] are not possible with {problem}", hint)
    if plan.federated and study.leave_one_site_out and (error := find_lack_of_sites(recipe, recipe.workers)):
        raise error


def _list_conflicts(recipe: Recipe) -> list[tuple[str, bool, str]]:
    """Return (feature that rules out folds, whether the recipe uses it, hint) for each such feature."""
    program = recipe.program.keywords
    name = recipe.tables["program"]["name"]
    found = [("an [attack]", "attack" in recipe.tables, f"leave out [attack], or {_WITHOUT}")]
    if not recipe.plan(recipe.workers).federated:
        return [*found, ("events in [cluster]", bool(recipe.cluster.event), f"leave out the events, or {_WITHOUT}")]
    algorithm = program["algorithm"]
    is_personal = getattr(type(algorithm), "personal", None) is not Averaging.personal
    return [
        *found,
        (f"`{name}`", not recipe.plan(recipe.workers).synchronous_rounds, 'name = "federated" in [program]'),
        (f"the personal models of `{component_name(algorithm)}`", is_personal, 'name = "fed_avg" in [algorithm]'),
        ("running statistics that clients keep", recipe.buffers.name == "local", 'name = "average" in [buffers]'),
        ('late = "buffer"', program.get("late") == "buffer", 'late = "drop" in [program]'),
        ("`audits`", bool(program.get("audits")), f"leave out `audits`, or {_WITHOUT}"),
        ("`commitments`", recipe.record.commitments != "none", 'commitments = "none" in [record]'),
        ("encrypted proofs", find_proofs(recipe.exchange) is not None, "secure_aggregation = true in [privacy]"),
    ]


def find_lack_of_sites(recipe: Recipe, sites: int) -> RecipeError | None:
    """Return an error if a federation of `sites` sites is too small or too large for leave-one-site-out; else None."""
    privacy, instead = recipe.privacy, "folds = 5 in place of `leave_one_site_out`"
    if not 2 <= sites <= MAX_SITES:
        return RecipeError(f"`leave_one_site_out` needs 2 to {MAX_SITES} sites, and there are {sites}", instead)
    if privacy.secure_aggregation and sites <= privacy.min_clients:
        return RecipeError(
            f"without one of {sites} sites, a secure sum has {sites - 1} updates, but `min_clients` is"
            f" {privacy.min_clients}",
            f"at least {privacy.min_clients + 1} sites, or {instead}",
        )
    program = recipe.tables["program"]
    cohort = min(program["cohort"], sites - 1)
    if cohort < min(program["quorum"], recipe.workers - 1):  # which sites have compared with their `min_sites`
        return RecipeError(f"without one of {sites} sites, rounds would lack their `quorum`", f"quorum = {cohort}")
    fewer = {**program, "cohort": cohort, "quorum": min(program["quorum"], cohort)}
    try:
        builders.require_within_tolerance(recipe.exchange.aggregator, cohort)
        replace(recipe, tables={**recipe.tables, "program": fewer}).plan(recipe.workers)
    except RecipeError as error:
        return RecipeError(f"without one of {sites} sites, {error.problem}", error.hint)
    return None
