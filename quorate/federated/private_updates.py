"""Differential privacy on the clients: they clip their updates, and add noise before anybody else can read them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError, _RunDiverged
from quorate.core.precision import widen
from quorate.exchange.exchange import Exchange
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import LocalWork, Trained, find_gpu, train
from quorate.privacy import Privacy
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.clipping import clip_factor, joint_norm
from quorate.privacy.differential.discrete_noise import add_discrete_gaussian, part_deviation
from quorate.privacy.differential.ledger import Charge
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.fixed_point import FixedPoint
from quorate.training.gradient import Gradient

_SHORTER = 1 - 2.0**-20  # margin by which an update is shortened if rounding has made it too long


def find_privacy(exchange: Exchange | None) -> Privacy | None:
    """Return an exchange's [privacy] configuration; None if it has none."""
    return exchange.privacy if exchange is not None and isinstance(exchange.privacy, Privacy) else None


def protects_clients(privacy: Privacy | None) -> bool:
    """Return whether noise protects each client as a whole, so that all must have the same weight."""
    return privacy is not None and privacy.settings.noise_multiplier > 0


def equal_weights(exchange: Exchange, weights: Sequence[float]) -> Sequence[float]:
    """Return equal weights if the recipe has client-level noise, and otherwise `weights` unchanged.

    A client with many samples would have a large weight, and need more noise; and the number of samples is private.
    """
    return [1.0] * len(weights) if protects_clients(find_privacy(exchange)) else weights


def private_updates(
    updates: Mapping[str, Tensor], privacy: Privacy | None, client: int, round: int
) -> Mapping[str, Tensor]:
    """Clip a client's updates (d,) jointly and add local noise, if the recipe leaves this to the client.

    Where the server reads each update, it clips them itself: compression could lengthen them.

    Raises:
        QuorateError: if an update is not finite, or the client has spent its privacy budget.
    """
    if privacy is None or (clip_norm := privacy.settings.clip_norm) is None:
        return updates
    settings = privacy.settings
    local = settings.noise == "local" and settings.noise_multiplier > 0
    if privacy.protocol is None and not local:
        return updates
    dense = {name: materialize_tensor(update) for name, update in sorted(updates.items())}
    norm = joint_norm(dense.values())
    if local and not math.isfinite(norm):  # noise would not hide which entries these are
        raise _RunDiverged("the update holds NaN or infinity")
    factor = clip_factor(norm, clip_norm)
    if factor == 1 and not local:
        return dense
    # Rounding to 16 bits could lengthen a clipped update, so it comes after the noise.
    clipped = {name: widen(update) * factor for name, update in dense.items()}
    if local:
        charge(privacy, client, round, Charge(Release(settings.noise_multiplier), (str(client),)))
        random = privacy.randomness("update", client, round)
        for update in clipped.values():
            add_gaussian(update, settings.noise_multiplier * clip_norm, random)
    return {name: update.to(dense[name].dtype) for name, update in clipped.items()}


def encode_clipped(
    encoding: FixedPoint, update: Tensor, weight: float, generator: torch.Generator | None, exchange: Exchange
) -> Tensor:
    """Encode an update (d,) as integers for secure aggregation, keeping its norm within the noise's calibration.

    Rounding lengthens a clipped update. Distributed noise allows for sqrt(d) / 2 units more, the server's for none.

    Args:
        weight: See `FixedPoint.encode`, also for `generator`.
    """
    words, privacy = encoding.encode(update, weight, generator), find_privacy(exchange)
    if privacy is None or not protects_clients(privacy):
        return words
    longest = encoding.levels + (math.sqrt(len(update)) / 2 if privacy.settings.noise == "distributed" else 0.0)
    while (norm := joint_norm([words.double()])) > longest:
        weight *= _SHORTER * (longest / norm) ** 2
        words = encoding.encode(update, weight, generator)
    return words


def add_part_of_noise(words: Tensor, units: float, exchange: Exchange, client: int, round: int) -> None:
    """Add a client's part of the noise to its encoded update (d,), in place, before it is masked.

    Args:
        units: number of integer levels that represent the value 1.0.

    Raises:
        QuorateError: if the noise would be too coarse, or the client has spent its privacy budget.
    """
    privacy = find_privacy(exchange)
    if privacy is None or not protects_clients(privacy):
        return
    settings = privacy.settings
    assert settings.clip_norm is not None
    noise = part_deviation(settings.noise_multiplier, settings.clip_norm, units, len(words), settings.min_clients)
    charge(privacy, client, round, Charge(Release(settings.noise_multiplier), (str(client),)))
    add_discrete_gaussian(words, noise, privacy.randomness("update", client, round))


def hides_losses(privacy: Privacy | None) -> bool:
    """Return whether clients add noise to hide data from the server, and therefore withhold their noise-free losses."""
    if privacy is None:
        return False
    adds_noise = protects_clients(privacy) and privacy.settings.noise in ("local", "distributed")
    return adds_noise or privacy.settings.example_noise_multiplier > 0


def keeps_results(privacy: Privacy | None) -> bool:
    """Return whether metrics and statistics about a single client stay with it."""
    return privacy is not None and privacy.settings._keeps_results


def withholds_losses(privacy: Privacy | None) -> bool:
    """Return whether replies have no loss: with `hides_losses`, and also if only the server adds noise, on request."""
    return hides_losses(privacy) or (
        privacy is not None and protects_clients(privacy) and privacy.settings._keeps_results
    )


def charge(privacy: Privacy, client: int, round: int, what: Charge) -> None:
    """Charge a client's own privacy ledger, if it has one; in a real federation this stops a server asking too often.

    Raises:
        BudgetSpent: if its epsilon would exceed `max_epsilon`.
    """
    if privacy.own_budget is not None:
        privacy.own_budget.charge(round, client, [what])


def train_privately(
    gradient: Gradient, work: LocalWork, privacy: Privacy, client: int, round: int
) -> Trained | QuorateError:
    """Run a client's local work with DP-SGD: the same number of steps, on batches drawn by Poisson sampling.

    Returns:
        The result, or the error that prevented it.
    """
    from quorate.privacy.differential.example_level import PrivateGradient, check_model, poisson_batches

    settings = privacy.settings
    steps = len(work.sizes)
    assert settings.example_clip_norm is not None
    if not steps:
        return Trained(work.start.clone(), 0.0, 0)
    shard = work.orders[0]
    random = privacy.randomness("examples", client, round, *work.stream)
    batch = len(shard) if work.batch == "full" else min(work.batch, len(shard))
    try:
        check_model(gradient.objective.model)
        if settings.example_noise_multiplier:
            _require_distinct(shard)
            _require_steps(work)
        charge(privacy, client, round, example_charge(privacy, client, len(shard), batch, steps))
        batches = poisson_batches(shard, steps, batch, random)
        noise = settings.example_noise_multiplier
        private = PrivateGradient(gradient, settings.example_clip_norm, noise, batch, random)
        work = replace(work, orders=private.prepend_placeholder(batches), batch="full", scheduler_steps=work.schedule)
        # An example shifts the dropout masks of those after it, so the masks must be as secret as the sampling.
        seed = privacy.randomness("forward", client, round, *work.stream)(8)
        with gradient.seed_temporarily(int.from_bytes(seed, "big"), "private training"):
            trained = train(private, gradient.layout, work, find_gpu(gradient))
        if noise:  # the loss has none, and an algorithm could put it into its update
            return replace(trained, loss=0.0)
        return trained
    except QuorateError as error:
        return error


def _require_steps(work: LocalWork) -> None:
    """Raise `RecipeError` for an accumulated gradient, whose weights would be the secret sizes of the batches."""
    if work.accumulates:
        raise RecipeError(
            "DP-SGD protects local steps, but the algorithm accumulates a gradient",
            'use `local.work(parameters, batch="full")` in place of `local.accumulation`',
        )


def _require_distinct(shard: Tensor) -> None:
    """Raise `RecipeError` if a shard repeats a sample index, which would break DP-SGD's guarantee."""
    if len(shard.unique()) < len(shard):
        raise RecipeError(
            "DP-SGD protects an example only if it appears at most once in a step, but this local training repeats"
            " examples",
            "give each example once, and leave out samplers that draw with replacement",
        )


def example_charge(privacy: Privacy, client: int, samples: int, batch: int, steps: int) -> Charge:
    """Return the privacy charge of `steps` DP-SGD steps for each example of a client."""
    release = Release(privacy.settings.example_noise_multiplier, "poisson", batch, samples)
    return Charge(release, (str(client),), steps, unit="example")


def batch_size_and_steps(samples: float, batch: int | str, epochs: int) -> tuple[int, int]:
    """Return a client's batch size, and its number of steps in a round."""
    size = max(1, int(samples)) if batch == "full" else min(int(batch), max(1, int(samples)))
    return size, epochs * math.ceil(max(1, int(samples)) / size)
