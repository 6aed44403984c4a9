"""Estimates, before a run starts, how the noise of differential privacy will affect a federation's model.

The norm of noise on d elements is sqrt(d) times the noise on one element. Over T steps, independent noise grows with
sqrt(T), and updates that all point in one direction grow with T. So the noise in the model is compared with the largest
norm that the sum of the clipped updates can have; real sums are smaller.

For a given epsilon, the noise must also grow with sqrt(T) if all clients take part in all rounds. More rounds don't
help then, but more clients or more examples do.
"""

from __future__ import annotations

import math

from quorate.core.errors import RecipeError
from quorate.core.log import Notice
from quorate.core.warning_kinds import DataLimit
from quorate.federated.local import plain_lr
from quorate.federated.private_updates import batch_size_and_steps
from quorate.privacy.differential.accounting import Release, epsilon, noise_for
from quorate.privacy.differential.tree_noise import nodes
from quorate.runs.federation.checks.expected_privacy import REASONABLE, expected_releases, updates_per_round
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_SMALL = 0.1
"""The noise norm, relative to the largest possible sum of updates, above which noise may cost accuracy."""
_LONG, _LONG_FOR_EXAMPLES = 2.0, 0.5
"""The ratio above which noise costs most accuracy; per-example gradients vary more in direction than updates do."""
_SAMPLES = 64  # of the gradient that shows how long updates are
_LEAST_NOISE = 0.01  # noise multiplier that is worth accounting for as a remedy


def effects_of_noise(recipe: Recipe, training: Training) -> list[str]:
    """Describe how each kind of noise in [privacy] affects the model; as a `Notice` if it drowns the updates.

    The note is a warning if no setting could prevent that.

    Args:
        training: the prepared task. If it lacks the clients' data, as on a federation's server, example-level noise is
            not described.
    """
    found = list[str]()
    if recipe.privacy.noise_multiplier:
        found.append(_describe_client_noise(recipe, training))
    if recipe.privacy.example_noise_multiplier and _has_data(recipe, training):
        found.append(_describe_example_noise(recipe, training))
    return found


def _describe_client_noise(recipe: Recipe, training: Training) -> str:
    """Compare client-level noise with the clients' updates, and suggest a remedy if it drowns them."""
    settings, rounds = recipe.privacy, int(recipe.program.keywords["rounds"])
    assert settings.clip_norm is not None
    numel, clients = training.layout.parameters.numel, updates_per_round(recipe)
    noise = _noise_factor(recipe, clients) * settings.noise_multiplier * settings.clip_norm * math.sqrt(numel) / clients
    summed = len(nodes(rounds)) if settings.noise == "tree" else rounds
    ratio = noise * math.sqrt(summed) / (min(settings.clip_norm, _estimate_update_norm(recipe, training)) * rounds)
    if ratio <= _LONG:
        return _describe_noise_ratio(ratio, _LONG, "what clients learn", numel)
    text, limit = _describe_noise_ratio(ratio, _LONG, "what clients learn", numel), settings.max_epsilon or REASONABLE
    least = noise_for(limit, Release(1.0), 1, settings.delta) * math.sqrt(numel) * _noise_factor(recipe, recipe.workers)
    power = 1 if settings.noise in ("central", "tree") else 2
    if least / recipe.workers > _LONG:
        needed = recipe.workers * (least / recipe.workers) ** power
        return DataLimit(
            f"{text}. No setting changes that with {recipe.workers} clients: hiding a whole client takes about"
            f" {_format_two_digits(needed)} clients. Protect their examples instead: `example_clip_norm = 1.0` and"
            " `example_noise_multiplier = 1.0` in [privacy], without `clip_norm` and `noise_multiplier`",
        )
    more = ratio**power
    remedy = (
        f"about {_format_two_digits(recipe.workers * more)} clients, {_format_two_digits(clients * more)} of them in a"
        " round"
    )
    less = settings.noise_multiplier / ratio
    if less > _LEAST_NOISE and (cost := epsilon(expected_releases(recipe, less), settings.delta)) <= limit:
        remedy = f"`noise_multiplier = {less:.2g}`, with an epsilon of {cost:.2g}, or {remedy}"
    return Notice(f"{text}; {remedy}, would make up for it")


def _describe_example_noise(recipe: Recipe, training: Training) -> str:
    """Compare DP-SGD's noise, averaged over clients, with the example gradients; suggest a remedy if it drowns them."""
    program, numel = recipe.program.keywords, training.layout.parameters.numel
    sizes = [len(shard) for shard in training.shards if len(shard)]
    samples = sum(sizes) / max(1, len(sizes))
    batch, steps = batch_size_and_steps(samples, program.get("batch", 10), program.get("epochs", 1))
    summed = steps * int(program["rounds"]) * min(updates_per_round(recipe), recipe.workers)
    ratio = recipe.privacy.example_noise_multiplier * math.sqrt(numel) / (batch * math.sqrt(summed))
    text = _describe_noise_ratio(ratio, _LONG_FOR_EXAMPLES, "what is learned from the examples", numel)
    if ratio <= _LONG_FOR_EXAMPLES:
        return text
    more = ratio / _LONG_FOR_EXAMPLES
    return Notice(
        f"{text}; about {_format_two_digits(samples * more)} examples per client, in batches of"
        f" {_format_two_digits(batch * more)}, or a"
        " model with fewer trained parameters, would make up for it",
    )


def _has_data(recipe: Recipe, training: Training) -> bool:
    """Return whether the data of all clients are on this machine, as in a simulation."""
    return len(training.shards) == recipe.workers and not training.task.train.absent


def _noise_factor(recipe: Recipe, clients: int) -> float:
    """Return the noise in a sum of `clients` updates, as a multiple of central noise."""
    settings = recipe.privacy
    return math.sqrt({"local": clients, "distributed": clients / settings.min_clients}.get(settings.noise, 1.0))


def _describe_noise_ratio(ratio: float, long: float, what: str, numel: int) -> str:
    """Describe a ratio of noise to signal in words; above the threshold `long`, the noise hides the signal."""
    means = "hides" if ratio > long else "blurs" if ratio > _SMALL else "is small compared with"
    return (
        f"noise {means} {what}: over all rounds, its norm is {_format_two_digits(ratio)} times that of the largest"
        f" possible update, with {numel:,} parameters"
    )


def _estimate_update_norm(recipe: Recipe, training: Training) -> float:
    """Estimate the norm of a client's update as learning rate x local steps x first gradient; infinity if unknown."""
    program, sizes = recipe.program.keywords, [len(shard) for shard in training.shards if len(shard)]
    try:
        lr = plain_lr(program["optimizer"])
    except RecipeError:  # the optimizer rescales gradients
        return math.inf
    if not _has_data(recipe, training):
        return math.inf
    _, steps = batch_size_and_steps(sum(sizes) / max(1, len(sizes)), program.get("batch", 10), program.get("epochs", 1))
    with training.gradient.isolate(training.initial()):
        _, gradient = training.gradient(training.initial(), training.batch(0, 0, _SAMPLES))
    return max(lr * steps * float(gradient.norm()), 1e-30)


def _format_two_digits(value: float) -> str:
    """Format a number with two significant digits."""
    return f"{float(f'{value:.2g}'):,.10g}"
