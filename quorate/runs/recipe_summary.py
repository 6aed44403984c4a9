"""Describes a recipe for `quorate check`: who takes part, what is sent, who can read it, and who attacks."""

from __future__ import annotations

from collections.abc import Iterable

from quorate.core.cluster import find_missing_units
from quorate.exchange.aggregators import aggregator_name, configured_f, is_robust
from quorate.exchange.cost_model import describe_route
from quorate.programs import Plan
from quorate.runs.recipe.labels import READERS
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workload import workload_for_recipe

_DETAILS = {
    *("aggregation", "all-reduce", "weights", "samples", "neighbours", "spectral gap", "consensus step", "staleness"),
    *("late replies", "stale replies", "stale gradients", "requests", "encoding"),
}
"""Labels of lines that matter for tuning a recipe, but not for starting it."""
_USUAL = {("codec", "identity"), ("norm bound", "none"), ("noise", "none")}


def essential_lines(lines: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Keep only the (label, text) lines that matter before a run; a line without a label continues the previous one."""
    lines = list(lines)
    left_out = set(_DETAILS)
    if any(label == READERS for label, _ in lines):
        left_out.add("visible")
    kept = []
    shown = True
    for label, text in lines:
        if label:
            shown = label not in left_out and (label, text) not in _USUAL
        if shown:
            kept.append((label, text))
    return kept


def summary(recipe: Recipe) -> list[tuple[str, str]]:
    """Return the (label, text) lines with which `quorate check` describes a recipe."""
    plan = recipe.plan(recipe.workers)
    workload = workload_for_recipe(recipe, recipe.workers)
    members = "clients" if plan.federated else "workers"
    lines = [("program", _describe_program(recipe)), (members, str(recipe.workers))]
    lines += workload.describe_topic(recipe, "members")
    lines += plan.summary
    if plan.barrier > 1:
        why = "all workers wait for one another; checkpoints are possible only then"
        lines.append(("barriers", f"every {plan.barrier} steps, {why}"))
    lines += _describe_layers(recipe)
    lines += [("units", each) for each in find_missing_units(recipe.cluster)]
    lines += _describe_faults(recipe)
    if not plan.trains:
        return lines + workload.describe_topic(recipe, "readers")
    exchange = recipe.exchange
    lines.append(("codec", str(exchange.codec)))
    if plan.by_columns:  # it sends no updates
        return lines
    if plan.federated or is_robust(exchange.aggregator):
        lines.append(("weights", _describe_worker_weights(recipe, plan.federated and not plan.replicated_data)))
        lines += workload.describe_topic(recipe, "weights")
    elif recipe.objective == "workers":
        lines.append(("objective", "the mean of the workers' losses, whatever their numbers of samples"))
    else:
        lines.append(("objective", "the mean loss of all samples"))
    if plan.collective and not recipe.chooses_codec:
        collective = collective_name(recipe)
        lines.append(("aggregation", f"updates are {describe_route(exchange, collective)}"))
        if exchange.uses_all_reduce:
            lines.append(("all-reduce", collective))
    lines += attack_lines(recipe)
    lines.append(("visible", _describe_visibility(recipe, plan)))
    lines += workload.describe_topic(recipe, "readers")
    lines.append(("norm bound", _describe_norm_bound(recipe)))
    lines.append(("noise", _describe_noise(recipe)))
    return lines + workload.describe_topic(recipe, "noise")


def _describe_program(recipe: Recipe) -> str:
    """Return the program's name, with its length in the unit that the recipe uses."""
    name = str(recipe.tables["program"]["name"])
    if recipe.epochs is not None:
        return f"{name}, {recipe.epochs} epochs"
    if recipe.steps is not None:
        return f"{name}, {recipe.steps} steps"
    return name


def _describe_layers(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on the layers that are unfrozen during the run, or add a term to the loss."""
    lines = []
    for name, first_step in recipe.unfreeze.first_steps.items():
        text = f"{name}, after {first_step} steps"
        if recipe.steps is not None and first_step >= recipe.steps:
            text += " (never: the run ends before)"
        lines.append(("unfrozen", text))
    statistic = "distance correlation"
    if recipe.gradients.nopeek_statistic == "original":
        statistic = "biased distance correlation"
    for layer, weight in recipe.distance_correlation.weights.items():
        lines.append(("NoPeek", f"{statistic} of inputs and layer {layer}, weight {weight:g} in the loss"))
    return lines


def _describe_visibility(recipe: Recipe, plan: Plan) -> str:
    """Describe who sees the updates, and whether singly or as a sum."""
    viewers = "all workers" if plan.collective else "whoever aggregates"
    if recipe.exchange.properties.opens and not plan.hides_updates:
        return f"each update, to {viewers}"
    return f"the sum of all updates only, to {viewers}"


def _describe_norm_bound(recipe: Recipe) -> str:
    """Describe the largest norm that an update can have."""
    bound = recipe.privacy.clip_norm or recipe.exchange.properties.l2_bound
    if bound < float("inf"):
        return f"{bound:g} (L2)"
    return "none"


def _describe_noise(recipe: Recipe) -> str:
    """Say whether a codec or [privacy] adds noise."""
    if recipe.exchange.properties.noisy or recipe.privacy.noise_multiplier > 0:
        return "added for differential privacy"
    return "none"


def collective_name(recipe: Recipe) -> str:
    """Return the name of the collective that sums a recipe's updates, dense or sparse."""
    table = "collective" if recipe.exchange.uses_all_reduce else "sparse_collective"
    return str(recipe.tables[table]["name"])


def _describe_worker_weights(recipe: Recipe, federated: bool) -> str:
    """Describe how workers are weighted in an aggregate: equally, or by their numbers of samples."""
    if recipe.objective != "workers":
        return "by number of samples"
    members = "clients" if federated else "workers"
    return f"all {members} count alike, whatever their numbers of samples"


def _describe_faults(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on the scheduled faults, and on what happens when a worker leaves."""
    if not recipe.cluster.event:
        return []
    from quorate.runs.engines.simulator import resolve_fault_schedule, restarts_on_member_change

    schedule = resolve_fault_schedule(recipe, recipe.workers)
    lines = []
    if schedule.events:
        lines.append(("faults", schedule.describe()))
    if schedule.changes_members:
        reaction = "the program continues without it"
        if restarts_on_member_change(recipe, schedule):
            reaction = "restart from the last step with the new members"
        lines.append(("when a worker leaves", reaction))
    return lines


def attack_lines(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on how many Byzantine workers the aggregator tolerates, and on who attacks."""
    plan = recipe.plan(recipe.workers)
    aggregator = recipe.exchange.aggregator
    lines = []
    f = configured_f(aggregator)
    adversary = recipe.adversary(recipe.workers)
    if f:
        lines.append(("aggregator", f"{aggregator_name(aggregator)}, tolerates {f} Byzantine updates"))
    if adversary is None:
        return lines
    attack = f"{recipe.tables['attack']['name']} by "
    if adversary.resample_each_step:
        attack += f"{adversary.f} workers, drawn anew in each step"
    else:
        attack += f"workers {list(adversary.byzantine(2**31, 0))}"
    if adversary.start:
        attack += f", from step {adversary.start + 1} on"
    if not adversary.deviates:
        attack += f"; they know {_KNOWLEDGE[adversary.knowledge]}"
    lines.append(("attack", attack))
    if not plan.federated:
        return lines
    cohort = recipe.program.keywords.get("cohort")
    if isinstance(cohort, int) and cohort < plan.trainers:
        from scipy.stats import hypergeom  # takes half a second to import

        chance = float(hypergeom.sf(f, plan.trainers, adversary.f, cohort))
        lines.append(("", f"a cohort of {cohort} has more than {f} malicious clients with probability {chance:.2g}"))
    return lines


_KNOWLEDGE = {"own": "their own updates only", "all": "all honest updates before they send theirs"}
