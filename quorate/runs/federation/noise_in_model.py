"""What the noise of differential privacy does to the model of a federation, before a run is started.

Noise of d entries is sqrt(d) times as long as one of them. Over T steps, independent noise grows with sqrt(T), and
updates that all have one direction with T. So the noise in the model is compared with the longest sum that the clipped
updates can have: real ones are shorter.

For a given epsilon, noise has to grow with sqrt(T), too, if all clients take part in all rounds. So more rounds don't
help then, but more clients do, or more examples.
"""

from __future__ import annotations

import math

from quorate.core.errors import RecipeError
from quorate.core.log import Problem
from quorate.federated.local import plain_lr
from quorate.federated.private_updates import steps_of
from quorate.privacy.differential.accounting import Release, epsilon, noise_for
from quorate.privacy.differential.tree_noise import nodes
from quorate.runs.federation.expected_privacy import REASONABLE, releases_of, replies
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_SMALL = 0.1
"""Length of the noise, in multiples of the longest sum of updates, from which on it may cost accuracy."""
_LONG, _LONG_FOR_EXAMPLES = 2.0, 0.5
"""The same from which on it costs most of it: gradients of examples differ more in direction than clients' updates."""
_SAMPLES = 64  # of the gradient that shows how long updates are
_LEAST_NOISE = 0.01  # noise multiplier that is worth accounting for as a remedy


def effects_of_noise(recipe: Recipe, training: Training) -> list[str]:
    """Return sentences on what each kind of noise in [privacy] does to the model; a `Problem` if it hides the updates.

    Args:
        training: with the data of all clients, or without, as on a federation's server: then noise on examples is left
            out.
    """
    found = list[str]()
    if recipe.privacy.noise_multiplier:
        found.append(_on_clients(recipe, training))
    if recipe.privacy.example_noise_multiplier and _has_data(recipe, training):
        found.append(_on_examples(recipe, training))
    return found


def _on_clients(recipe: Recipe, training: Training) -> str:
    settings, rounds = recipe.privacy, int(recipe.program.keywords["rounds"])
    assert settings.clip_norm is not None
    numel, clients = training.layout.parameters.numel, replies(recipe)
    noise = _of_sum(recipe, clients) * settings.noise_multiplier * settings.clip_norm * math.sqrt(numel) / clients
    summed = len(nodes(rounds)) if settings.noise == "tree" else rounds
    ratio = noise * math.sqrt(summed) / (min(settings.clip_norm, _length_of_update(recipe, training)) * rounds)
    if ratio <= _LONG:
        return _compared(ratio, _LONG, "what clients learn", numel)
    text, limit = _compared(ratio, _LONG, "what clients learn", numel), settings.max_epsilon or REASONABLE
    least = noise_for(limit, Release(1.0), 1, settings.delta) * math.sqrt(numel) * _of_sum(recipe, recipe.workers)
    power = 1 if settings.noise in ("central", "tree") else 2
    if least / recipe.workers > _LONG:
        needed = recipe.workers * (least / recipe.workers) ** power
        return Problem(
            f"{text}. No setting changes that with {recipe.workers} clients: to hide a whole one takes about"
            f" {_rounded(needed)}. Protect their examples instead: `example_clip_norm = 1.0` and"
            " `example_noise_multiplier = 1.0` in [privacy], without `clip_norm` and `noise_multiplier`",
        )
    more = ratio**power
    remedy = f"about {_rounded(recipe.workers * more)} clients, {_rounded(clients * more)} of them in a round"
    less = settings.noise_multiplier / ratio
    if less > _LEAST_NOISE and (cost := epsilon(releases_of(recipe, less), settings.delta)) <= limit:
        remedy = f"`noise_multiplier = {less:.2g}`, with an epsilon of {cost:.2g}, or {remedy}"
    return Problem(f"{text}; {remedy}, would make up for it")


def _on_examples(recipe: Recipe, training: Training) -> str:
    """Compare the noise of DP-SGD with the gradients of all examples; that of several clients is averaged."""
    program, numel = recipe.program.keywords, training.layout.parameters.numel
    sizes = [len(shard) for shard in training.shards if len(shard)]
    samples = sum(sizes) / max(1, len(sizes))
    batch, steps = steps_of(samples, program.get("batch", 10), program.get("epochs", 1))
    summed = steps * int(program["rounds"]) * min(replies(recipe), recipe.workers)
    ratio = recipe.privacy.example_noise_multiplier * math.sqrt(numel) / (batch * math.sqrt(summed))
    text = _compared(ratio, _LONG_FOR_EXAMPLES, "what examples teach", numel)
    if ratio <= _LONG_FOR_EXAMPLES:
        return text
    more = ratio / _LONG_FOR_EXAMPLES
    return Problem(
        f"{text}; about {_rounded(samples * more)} examples of each client, in batches of {_rounded(batch * more)},"
        " or a model of which fewer parameters are trained, would make up for it",
    )


def _has_data(recipe: Recipe, training: Training) -> bool:
    """Return whether the data of all clients are here, as in a simulation."""
    return len(training.shards) == recipe.workers and not training.task.train.absent


def _of_sum(recipe: Recipe, clients: int) -> float:
    """Return the noise in a sum of updates, in multiples of what central noise would be."""
    settings = recipe.privacy
    return math.sqrt({"local": clients, "distributed": clients / settings.min_clients}.get(settings.noise, 1.0))


def _compared(ratio: float, long: float, what: str, numel: int) -> str:
    means = "hides" if ratio > long else "blurs" if ratio > _SMALL else "is small beside"
    return (
        f"noise {means} {what}: in all rounds together, it is {_rounded(ratio)} times as long as their longest possible"
        f" update, of {numel:,} parameters"
    )


def _length_of_update(recipe: Recipe, training: Training) -> float:
    """Return how far the first gradient takes a client in its local steps; infinity if that is not known."""
    program, sizes = recipe.program.keywords, [len(shard) for shard in training.shards if len(shard)]
    try:
        lr = plain_lr(program["optimizer"])
    except RecipeError:  # the optimizer rescales gradients
        return math.inf
    if not _has_data(recipe, training):
        return math.inf
    _, steps = steps_of(sum(sizes) / max(1, len(sizes)), program.get("batch", 10), program.get("epochs", 1))
    _, gradient = training.gradient(training.initial(), training.batch(0, 0, _SAMPLES))
    return max(lr * steps * float(gradient.norm()), 1e-30)


def _rounded(value: float) -> str:
    """Return a number with two significant digits."""
    return f"{float(f'{value:.2g}'):,.10g}"
