"""The scope of a federation's epsilon: what it requires of the task, what it protects, and what it does not cover."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.core.warning_kinds import Expense, WarningText
from quorate.federated.differential_privacy_checks import check_encoding
from quorate.federated.example_checks import check_examples, try_private_step
from quorate.federated.private_mean import private_mean
from quorate.federated.protected_updates import protected_updates
from quorate.federated.round_settings import FED_AVG
from quorate.privacy.secure_aggregation import MAX_WEIGHT
from quorate.runs.federation.checks.encrypted_proofs import check_task
from quorate.runs.federation.checks.expected_privacy import LARGEST_DELTA, REASONABLE, strength, updates_per_round
from quorate.runs.recipe.readers import sends_measures
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.data.repeats import find_identical
from quorate.training.training import Training

_DERIVED = "what the task derives from the data before it trains (scales, categories, words)"


def check_private_training(recipe: Recipe, training: Training) -> None:
    """Refuse a model or data for which the recipe's noise would not work, or its epsilon would not hold.

    Raises:
        RecipeError: with what to change.
    """
    program = recipe.program.keywords
    private_mean(recipe.exchange, training, 1)
    check_examples(training, recipe.privacy, program.get("batch", 10))
    try_private_step(training, recipe.privacy)
    protected = protected_updates(recipe.exchange, program.get("algorithm", FED_AVG), training, recipe.workers)
    if protected is not None and protected.has_proofs:
        check_task(recipe, training)
    elif protected is not None:
        is_late = "buffer" in program or program.get("late") == "buffer"
        check_encoding(protected, recipe.workers * MAX_WEIGHT if is_late else updates_per_round(recipe))


def describe_scope(recipe: Recipe, training: Training) -> list[tuple[str, str]]:
    """Return (label, text) lines on the unit that epsilon protects, and on what it does not cover."""
    settings, lines = recipe.privacy, list[tuple[str, str]]()
    if settings.noise_multiplier:
        text = "all updates of one client; a person with data at several clients is protected less"
        if settings.noise == "central" and updates_per_round(recipe) < recipe.workers:
            text += "; this holds only against observers who don't know which clients were selected"
        lines.append(("epsilon protects", text))
    if settings.example_noise_multiplier:
        text = f"{_describe_example(recipe, training)}; a person with several of them is protected less"
        lines.append(("" if lines else "epsilon protects", text))
    if not lines:
        return []
    uncovered = ["numbers of samples", "times and errors of clients", _DERIVED]
    if not settings.example_noise_multiplier and settings.noise in ("central", "tree"):
        uncovered.insert(0, "norms of updates" if settings._keeps_results else "losses and norms of updates")
    if sends_measures(recipe):
        uncovered.append("the clients' evaluations (`clients = 0` in [comparison] leaves them out)")
    return [*lines, ("not covered", ", ".join(uncovered))]


def _describe_example(recipe: Recipe, training: Training) -> str:
    """Describe the unit that example-level privacy protects in this task, such as "one image"."""
    sample = recipe.task_properties.sample
    if isinstance(sample, str):
        return sample
    return sample(recipe.tables["task"], training.task.tokens)


def collect_privacy_warnings(recipe: Recipe, training: Training) -> list[WarningText]:
    """Return warnings about a too large delta, and about identical samples that may be copies of one example."""
    settings, data, found = recipe.privacy, training.task.train, list[WarningText]()
    counts = {"clients": recipe.workers} if settings.noise_multiplier else {}
    if settings.example_noise_multiplier:
        counts["examples"] = len(data)
    unit, count = max(counts.items(), key=lambda item: item[1], default=("", 0))
    if count and (settings.delta * count >= 1 or settings.delta > LARGEST_DELTA):
        share = f"{100 * settings.delta:.2g} % of the {unit}"
        found.append(
            Expense(
                f"`delta` = {settings.delta:g} is too large: a method that publishes the data of {share} has this delta"
                f" with epsilon 0; type `delta = {min(1e-5, 10.0 ** -len(str(count))):g}` in [privacy]"
            )
        )
    groups, compared = find_identical(data) if settings.example_noise_multiplier and not data.absent else ([], 0)
    if groups:
        among = f"{compared:,} training samples{'' if compared == len(data) else ' that were compared'}"
        found.append(
            Expense(
                f"{sum(groups):,} of {among} are identical to another one (groups of identical samples:"
                f" {len(groups):,}; samples in the largest: {max(groups):,}); epsilon holds for each copy, so that an"
                " example with several copies, as after oversampling, is protected much less"
            )
        )
    return found


def scope_of_result(metrics: Mapping[str, float]) -> list[str]:
    """Return lines that explain what each epsilon in a run's result metrics protects, and what it does not cover."""
    units = {"epsilon": "all updates of one client", "example_epsilon": "one sample, which may be less than a person"}
    lines = [f"{name} {metrics[name]:.3g} protects {unit}" for name, unit in units.items() if metrics.get(name)]
    for name in units:
        if (metrics.get(name) or 0) > REASONABLE:
            lines.append(f"warning: {name} {metrics[name]:.3g} is {strength(metrics[name])}")
    rest = f"numbers of samples, losses, evaluations and the other records of the run; {_DERIVED}"
    return [*lines, f"not covered by epsilon: {rest}"] if lines else []
