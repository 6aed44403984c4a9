"""Forecasts the differential privacy (epsilon) of a federation before a run starts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from quorate.federated.client_selection.uniform import uniform
from quorate.federated.evaluation import split_samples
from quorate.federated.private_mean import SAMPLINGS, selection_name
from quorate.federated.private_updates import batch_size_and_steps
from quorate.privacy.differential.accounting import Release, epsilon, largest_epsilon, possible_repetitions, total
from quorate.privacy.differential.ledger import Unit
from quorate.privacy.differential.tree_noise import sensitivity
from quorate.runs.federation.private_counts import count_privacy_charges
from quorate.runs.privacy_ledger import open_ledger_copy
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_RARE = 0.05  # probability that some client takes part more often than is forecast
REASONABLE = 10.0
"""The epsilon above which there is almost no protection."""
LARGEST_DELTA = 0.01
"""The delta above which epsilon is almost meaningless, however few clients or examples there are."""

Spent = Mapping[str, Mapping[Release, float]]
"""The privacy budget that each client has already spent, by client name."""


def expected_epsilon(recipe: Recipe) -> float:
    """Return the epsilon of a whole run for the client that is selected most often; see `most_rounds`."""
    return epsilon(expected_releases(recipe), recipe.privacy.delta)


def most_rounds(recipe: Recipe) -> int:
    """Return a bound, with 95% probability, on the number of rounds of any one client, if all clients are present.

    The number of a client's rounds is binomial if clients are selected at random; else it may be selected in all.
    """
    rounds, share = int(recipe.program.keywords["rounds"]), _count_selected_clients(recipe) / recipe.workers
    if share >= 1 or selection_name(recipe.program.keywords.get("selection", uniform)) not in SAMPLINGS:
        return rounds
    more = recipe.workers * _binomial_tail(np.arange(rounds), rounds, share)
    return next((times for times, each in enumerate(more) if each <= _RARE), rounds)


def describe_client_epsilon(recipe: Recipe) -> str:
    """Describe the epsilon of the most often selected client, including the budget already spent in the ledger."""
    settings, spent = recipe.privacy, _spent_before(recipe, "client")
    releases, rounds = expected_releases(recipe), int(recipe.program.keywords["rounds"])
    value, client = largest_epsilon({name: total(own, releases) for name, own in spent.items()}, settings.delta)
    most, before = most_rounds(recipe), " with earlier runs in the ledger" if any(spent.values()) else ""
    at_most = "" if settings.noise == "central" or most == rounds else "at most "
    whom = f" for a client that takes part in {most} of them" if at_most else ""
    text = f"{at_most}{value:.3g} after all rounds{whom}{before}, {_describe_protection(value, settings.delta)}"
    if settings.max_epsilon is None or value <= settings.max_epsilon:
        return text
    after = _rounds_until_budget_spent(recipe, spent[client], settings.max_epsilon)
    end = f"after about {after} of {rounds} rounds" if after else "before all rounds are complete"
    return f"{text}; `max_epsilon` = {settings.max_epsilon:g} ends the run {end}"


def describe_example_epsilon(recipe: Recipe, training: Training) -> str:
    """Describe the epsilon of a single example under DP-SGD, as an upper bound over all clients."""
    settings, program, times = recipe.privacy, recipe.program.keywords, most_rounds(recipe)
    spent = _spent_before(recipe, "example")
    found, counts = (
        dict[str, Mapping[Release, float]](),
        {each.release: each.times for each in count_privacy_charges(recipe, ["any"])},
    )
    held_out, shards = program.get("held_out", 0.0), {len(shard): shard for shard in training.shards if len(shard)}
    for samples in {len(split_samples(training.task, each, held_out, 0, training.rand)[0]) for each in shards.values()}:
        size, steps = batch_size_and_steps(samples, program.get("batch", 10), program.get("epochs", 1))
        release = Release(settings.example_noise_multiplier, "poisson", size, samples)
        found |= {f"{name}, {samples}": total(own, {release: steps * times} | counts) for name, own in spent.items()}
    value, _ = largest_epsilon(found, settings.delta)
    end = ""
    if settings.max_epsilon is not None and value > settings.max_epsilon:
        end = f"; `max_epsilon` = {settings.max_epsilon:g} ends the run earlier"
    before = ", with the counts by which sites agree on columns" if counts else ""
    return f"at most {value:.3g} after all rounds{before}, {_describe_protection(value, settings.delta)}{end}"


def _describe_protection(epsilon: float, delta: float) -> str:
    """Return a text with delta and a verbal rating of the protection that (epsilon, delta) gives."""
    words = "next to no protection; use a smaller delta" if delta > LARGEST_DELTA else strength(epsilon)
    return f"delta = {delta:g}: {words}"


def strength(epsilon: float) -> str:
    """Rate an epsilon in words, by the tiers of Ponomareva et al., "How to DP-fy ML", JAIR 2023."""
    if epsilon > REASONABLE:
        return "next to no protection; use more noise"
    return "strong protection" if epsilon <= 1 else "reasonable protection"


def expected_releases(recipe: Recipe, noise: float | None = None) -> Mapping[Release, float]:
    """Return the noisy releases, with counts, charged to the most often selected client if all are always present.

    Args:
        noise: a `noise_multiplier` to use instead of the recipe's.
    """
    settings, rounds, times = recipe.privacy, int(recipe.program.keywords["rounds"]), most_rounds(recipe)
    noise = settings.noise_multiplier if noise is None else noise
    if settings.noise == "central":  # it counts only whether a client was selected, and not how
        sampling = SAMPLINGS[selection_name(recipe.program.keywords.get("selection", uniform))]
        return {Release(noise, sampling, _count_selected_clients(recipe), recipe.workers): rounds}
    if settings.noise == "tree":  # most nodes have the client's updates if its rounds follow one another
        return {Release(noise / sensitivity(range(times), rounds)): 1}
    return {Release(noise): times}


def _rounds_until_budget_spent(recipe: Recipe, spent: Mapping[Release, float], limit: float) -> int:
    """Estimate after how many rounds some client reaches the epsilon `limit`, which ends the run; 0 if unknown."""
    settings, rounds = recipe.privacy, int(recipe.program.keywords["rounds"])
    if settings.noise == "tree":
        return 0
    releases = dict.fromkeys(expected_releases(recipe), 1.0)
    times, share = (
        possible_repetitions(spent, releases, rounds, settings.delta, limit),
        _count_selected_clients(recipe) / recipe.workers,
    )
    if settings.noise == "central" or share >= 1:
        return times
    nobody = (1 - _binomial_tail(times, np.arange(1, rounds + 1), share)) ** recipe.workers
    return int((nobody >= 0.5).sum())


def _binomial_tail(times: Any, rounds: Any, share: float) -> Any:
    """Return the probability of being selected in more than `times` of `rounds`, each with probability `share`."""
    from scipy.special import bdtrc

    return np.where(times >= rounds, 0.0, bdtrc(np.minimum(times, rounds), rounds, share))


def _spent_before(recipe: Recipe, unit: Unit) -> Spent:
    """Return the privacy budget that clients spent in earlier runs, with one representative per distinct amount."""
    with open_ledger_copy(recipe) as ledger:
        clients = ledger.representatives(map(str, range(recipe.workers)), unit)
        return {client: ledger.spent_releases(client, unit) for client in clients}


def updates_per_round(recipe: Recipe) -> int:
    """Return the expected number of client updates in one aggregated sum."""
    program = recipe.program.keywords
    return int(program.get("buffer", program.get("cohort", 10)))


def _count_selected_clients(recipe: Recipe) -> int:
    """Return the number of clients that are selected for a round."""
    more = float(recipe.program.keywords.get("over_selection", 0.0))
    return min(math.ceil(updates_per_round(recipe) * (1 + more)), recipe.workers)
