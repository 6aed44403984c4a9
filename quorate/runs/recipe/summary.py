"""Describes a recipe for `quorate check`: who takes part, what is sent, who can read it, and who attacks."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from quorate.core.cluster import find_missing_units
from quorate.exchange.aggregators import aggregator_name, configured_f, is_robust
from quorate.exchange.cost_model import describe_route
from quorate.runs import workloads
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.script import training_on_import

_DETAILS = {
    *("aggregation", "all-reduce", "weights", "samples", "neighbours", "spectral gap", "consensus step", "staleness"),
    *("late replies", "stale replies", "stale gradients", "requests", "encoding"),
}
"""Labels of lines that matter for tuning a recipe, but not for starting it."""
_USUAL = {("codec", "identity"), ("norm bound", "none"), ("noise", "none")}


def essential_lines(lines: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Keep only the (label, text) lines that matter before a run; a line without a label continues the previous one."""
    kept, shown, lines = list[tuple[str, str]](), True, list(lines)
    left_out = _DETAILS | {"visible"} if any(label == "who can read" for label, _ in lines) else _DETAILS
    for label, text in lines:
        shown = label not in left_out and (label, text) not in _USUAL if label else shown
        kept += [(label, text)] * shown
    return kept


def summary(recipe: Recipe) -> list[tuple[str, str]]:
    """Return the (label, text) lines with which `quorate check` describes a recipe."""
    exchange, plan, kind = (
        recipe.exchange,
        recipe.plan(recipe.workers),
        workloads.workload_for_recipe(recipe, recipe.workers),
    )
    properties, name = exchange.properties, recipe.tables["program"]["name"]
    steps = f", {recipe.steps} steps" if recipe.steps is not None else ""
    steps = f", {recipe.epochs} epochs" if recipe.epochs is not None else steps
    lines = [("program", f"{name}{steps}"), ("clients" if plan.federated else "workers", str(recipe.workers))]
    lines += kind.describe_topic(recipe, "members")
    lines += plan.summary
    if plan.barrier > 1:
        why = "all workers wait for one another; checkpoints are possible only then"
        lines.append(("barriers", f"every {plan.barrier} steps, {why}"))
    for name, first in recipe.unfreeze.first_steps.items():
        never = " (never: the run ends before)" if recipe.steps is not None and first >= recipe.steps else ""
        lines.append(("unfrozen", f"{name}, after {first} steps{never}"))
    for layer, weight in recipe.distance_correlation.weights.items():
        lines.append(("NoPeek", f"distance correlation of inputs and layer {layer}, weight {weight:g} in the loss"))
    lines += [("warning", each) for each in (*_script_warnings(recipe), *find_missing_units(recipe.cluster))]
    lines += _describe_faults(recipe)
    if not plan.trains:
        return lines + kind.describe_topic(recipe, "readers")
    lines.append(("codec", str(exchange.codec)))
    if plan.by_columns:  # it sends no updates
        return lines
    if plan.federated or is_robust(exchange.aggregator):
        lines.append(("weights", _describe_worker_weights(recipe, plan.federated and not plan.replicated_data)))
        lines += kind.describe_topic(recipe, "weights")
    else:
        alike = "the mean of the workers' losses, whatever their numbers of samples"
        lines.append(("objective", alike if recipe.objective == "workers" else "the mean loss of all samples"))
    if plan.collective and not recipe.chooses_codec:
        lines.append(("aggregation", f"updates are {describe_route(exchange, collective_name(recipe))}"))
        if exchange.uses_all_reduce:
            lines.append(("all-reduce", collective_name(recipe)))
    lines += attack_lines(recipe)
    visible = "each update" if properties.opens and not plan.hides_updates else "the sum of all updates only"
    lines.append(("visible", f"{visible}, to {'all workers' if plan.collective else 'whoever aggregates'}"))
    lines += kind.describe_topic(recipe, "readers")
    bound, private = recipe.privacy.clip_norm or properties.l2_bound, recipe.privacy.noise_multiplier > 0
    lines.append(("norm bound", f"{bound:g} (L2)" if bound < float("inf") else "none"))
    lines.append(("noise", "added for differential privacy" if properties.noisy or private else "none"))
    return lines + kind.describe_topic(recipe, "noise")


def collective_name(recipe: Recipe) -> str:
    """Return the name of the collective that sums a recipe's updates, dense or sparse."""
    return str(recipe.tables["collective" if recipe.exchange.uses_all_reduce else "sparse_collective"]["name"])


def _script_warnings(recipe: Recipe) -> list[str]:
    """Return a warning if the task is a script that starts training when it is imported."""
    task = recipe.tables["task"]
    if not recipe.task_properties.imports_script or not str(task.get("file")).endswith(".py"):
        return []
    path = next((place for each in (recipe.folder, Path()) if (place := each / task["file"]).is_file()), None)
    line = None if path is None else training_on_import(path)
    below = 'put the training below `if __name__ == "__main__":`'
    return [] if line is None else [f"`{task['file']}` trains when it is imported, in line {line}: {below}"]


def _describe_worker_weights(recipe: Recipe, federated: bool) -> str:
    """Describe how workers are weighted in an aggregate: equally, or by their numbers of samples."""
    who = "clients" if federated else "workers"
    alike = f"all {who} count alike, whatever their numbers of samples"
    return alike if recipe.objective == "workers" else "by number of samples"


def _describe_faults(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on the scheduled faults, and on what happens when a worker leaves."""
    if not recipe.cluster.event:
        return []
    from quorate.runs.engines.simulator import resolve_fault_schedule, restarts_on_member_change

    schedule = resolve_fault_schedule(recipe, recipe.workers)
    lines = [("faults", schedule.describe())] if schedule.events else []
    if schedule.changes_members:
        reaction = "restart from the last step with the new members"
        reaction = reaction if restarts_on_member_change(recipe, schedule) else "the program continues without it"
        lines.append(("when a worker leaves", reaction))
    return lines


def attack_lines(recipe: Recipe) -> list[tuple[str, str]]:
    """Return (label, text) lines on how many Byzantine workers the aggregator tolerates, and on who attacks."""
    plan, aggregator, lines = recipe.plan(recipe.workers), recipe.exchange.aggregator, []
    f, adversary = configured_f(aggregator), recipe.adversary(recipe.workers)
    if f:
        lines.append(("aggregator", f"{aggregator_name(aggregator)}, tolerates {f} Byzantine updates"))
    if adversary is None:
        return lines
    drawn = f"{adversary.f} workers, drawn anew in each step"
    who = drawn if adversary.resample_each_step else f"workers {list(adversary.byzantine(2**31, 0))}"
    since = f", from step {adversary.start + 1} on" if adversary.start else ""
    known = "" if adversary.deviates else f"; they know {_KNOWLEDGE[adversary.knowledge]}"
    lines.append(("attack", f"{recipe.tables['attack']['name']} by {who}{since}{known}"))
    cohort = recipe.program.keywords.get("cohort") if plan.federated else None
    if isinstance(cohort, int) and cohort < plan.trainers:
        from scipy.stats import hypergeom  # takes half a second to import

        chance = float(hypergeom.sf(f, plan.trainers, adversary.f, cohort))
        lines.append(("", f"a cohort of {cohort} has more than {f} malicious clients with probability {chance:.2g}"))
    return lines


_KNOWLEDGE = {"own": "their own updates only", "all": "all honest updates before they send theirs"}
