"""Refuses recipes and training requests whose updates would rest on a few people or sites, whatever the rows hold."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from quorate.federated.client import Client, ClientTask
from quorate.federated.folds import FOLD, LEFT_OUT
from quorate.federated.local import LocalWork
from quorate.federated.private_updates import find_privacy, hides_losses
from quorate.federated.protected_updates import LOSS_TOO_LARGE, MEASURE_TOO_LARGE, WEIGHT
from quorate.federated.statistics.catalog import trains_model
from quorate.privacy.secure_aggregation import Refused
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.home.account import Entry
from quorate.sites.home.limits import Forecast
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.sites.home.usage import Usage
from quorate.tasks.columns import normalize_name
from quorate.tasks.people.grouping import raise_group_size

MAX_EPSILON = 10.0
"""The epsilon up to which DP-SGD takes the place of `min_cell` at a site without a budget."""
_MAX_DECAY = 0.5  # share of the earlier steps that one step may erase
_USUAL_NUMBERS = frozenset(["samples", "steps", "loss", WEIGHT, FOLD, LEFT_OUT, LOSS_TOO_LARGE, MEASURE_TOO_LARGE])


def uses_dp_sgd(recipe: Recipe) -> bool:
    """Return whether clients clip each example's gradient, in batches that Poisson sampling draws."""
    return recipe.privacy.example_clip_norm is not None


def find_min_cell(recipe: Recipe, rules: Rules) -> int:
    """Return the number of people for which a site repairs the inputs of a recipe's model; 1 if it repairs none."""
    program = recipe.program.keywords
    if not recipe.task_properties.reads_table or not trains_model(program):
        return 1
    if rules.limits_epsilon and hides_losses(find_privacy(recipe.exchange)):  # the site adds noise within its budget
        return 1
    if program.get("audits"):  # see `find_model_violations`
        return 1
    # Tails of 5 people in one run and of 6 in the next would differ by one person.
    return raise_group_size(rules.min_cell, recipe.study.min_cell)


def asks_for_true_rows(recipe: Recipe, rules: Rules) -> bool:
    """Return whether a recipe turns off a repair that the site's own rules demand, which needs an approval."""
    return bool(recipe.study.true_rows) and rules.min_cell > 1 and find_min_cell(recipe, rules) > 1


def find_model_violations(recipe: Recipe, rules: Rules) -> Iterator[str]:
    """Yield the reasons, from the recipe alone, why the site could not keep `min_cell` for a model's inputs."""
    program = recipe.program.keywords
    if rules.limits_epsilon and asks_for_true_rows(recipe, rules):
        yield f"{rules.epsilon_rule}, and `true_rows` needs noise that this site adds, such as that of DP-SGD"
    if rules.min_cell == 1 or rules.limits_epsilon or uses_dp_sgd(recipe) or not trains_model(program):
        return
    rule = f"`min_cell = {rules.min_cell}`"
    if recipe.task_properties.has_category_weights:
        yield f"{rule}, and a weight of this task's model can be one person's: that needs DP-SGD or `min_cell = 1`"
    if not recipe.task_properties.reads_table:
        return
    if program.get("audits"):
        yield f"{rule}, and `audits` can't recompute updates from coarsened rows: they need `min_cell = 1`"
    names = [normalize_name(str(each.get("name"))) for each in recipe.tables["task"].get("features") or ()]
    if len(set(names)) < len(names):
        yield f"{rule}, and `features` encodes a column twice, which can single out one of its values"


def require_safe_model(recipe: Recipe, rules: Rules, training: str, account: Iterable[Entry], usage: Usage) -> None:
    """Raise `RuleBroken` if neither a repair nor enough noise would protect rare inputs."""
    for violation in find_model_violations(recipe, rules):
        raise RuleBroken(violation)
    has_categories = recipe.task_properties.reads_table or recipe.task_properties.has_category_weights
    if rules.min_cell == 1 or rules.limits_epsilon or not has_categories or not uses_dp_sgd(recipe):
        return
    earlier = [each for each in account if each.unit == "example" and each.training != training]
    forecast = Forecast(recipe, training, earlier, usage.samples, usage.samples_per_person)
    with_budget = rules.model_copy(update={"epsilon_total": MAX_EPSILON})
    if not recipe.privacy.example_noise_multiplier or any(forecast.judge(with_budget)):
        raise RuleBroken(
            f"`min_cell = {rules.min_cell}`, and DP-SGD takes its place only up to a total epsilon of {MAX_EPSILON:g}:"
            " that needs more noise, fewer rounds, or the rule `epsilon_total`"
        )


def require_all_rows(clients: Client, task: ClientTask, recipe: Recipe, rules: Rules) -> None:
    """Refuse a training request whose update would rest on only a part of the rows that were repaired together.

    Raises:
        Refused: If it allows too few steps; a later request may allow more.
        RuleBroken: If the recipe is the cause.
    """
    if rules.min_cell == 1 or find_min_cell(recipe, rules) == 1 or uses_dp_sgd(recipe):
        return
    rule = f"`min_cell = {rules.min_cell}`"
    request = task.request
    rows = clients.local(task.client, request.round, task.shard, request.numbers).samples
    for work in clients.plan_work(task):
        if rows and work.samples % rows:
            raise Refused(f"{rule}, and the update of round {request.round + 1} would rest on a part of an epoch")
        if all(size == rows for size in work.sizes):
            continue
        if _compute_decay(work, clients.training.task.l2) > _MAX_DECAY:
            raise RuleBroken(f"{rule}, and with this `lr`, weight decay leaves only the last batches in an update")


def _compute_decay(work: LocalWork, l2: float) -> float:
    """Return the share of the earlier steps that penalties erase in one step of gradient descent."""
    settings = work.optimizer.settings
    penalty = l2 + work.proximal + float(settings.get("weight_decay", 0.0))
    return abs(float(settings.get("lr", 1e-3)) * work.factor * penalty)


def require_contribution(numbers: Mapping[str, float], rules: Rules) -> None:
    """Raise `Refused` for an empty update, which would count as a site in a sum that it adds nothing to."""
    if not all(numbers.get(name, 1.0) > 0 for name in ("steps", "samples", WEIGHT)):
        raise Refused(f"`min_sites = {rules.min_sites}`, and this site would count in a sum without contributing")


def require_only_update(clients: Client, task: ClientTask, numbers: Mapping[str, float], rules: Rules) -> None:
    """Raise `RuleBroken` if a reply holds more than the one update that noise protects, whatever its algorithm says."""
    training = clients.training
    request = task.request
    steps = [len(work.sizes) for work in clients.plan_work(task)]
    samples = clients.local(task.client, request.round, task.shard, request.numbers).samples
    others = numbers.keys() - _USUAL_NUMBERS
    if others or numbers["samples"] != samples or numbers["steps"] not in (sum(steps), *steps):
        raise RuleBroken(f"{rules.epsilon_rule}, and the algorithm sends numbers that no noise protects")
    has_several = len(clients.algorithm.says(training.initial(), training.layout)) > 1
    if has_several and not hides_losses(find_privacy(clients.uplink)):
        raise RuleBroken(f"{rules.epsilon_rule}, and the server's noise protects only one of the algorithm's updates")
