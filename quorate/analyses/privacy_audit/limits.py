"""Bounds on the best membership inference attack: lower ones from the model's losses, upper ones from noise."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import asdict, dataclass
from typing import Any

from quorate.analyses.privacy_audit.attacks import training_and_other_samples
from quorate.analyses.privacy_audit.parties import RunViews
from quorate.analyses.privacy_audit.records import Record
from quorate.core.errors import DataError
from quorate.privacy.leakage.bounds import (
    area_of_privacy,
    attack_and_bounds,
    information_of_noise,
    record_level_privacy,
    true_positive_rate_of_privacy,
)
from quorate.privacy.leakage.membership import concatenate_samples
from quorate.privacy.leakage.sample_losses import adversary_training, per_sample_losses
from quorate.runs.recipe.recipe import Recipe

_RATE = "TPR at "


@dataclass(frozen=True)
class Guarantee:
    """An (epsilon, delta) differential privacy guarantee for one record.

    Args:
        epsilon: the record-level epsilon.
        delta: the record-level delta.
        parties: the parties against whom the guarantee holds.
    """

    epsilon: float
    delta: float
    parties: Set[str]

    def limit(self, found: Record) -> float | None:
        """Return the guarantee's upper bound on a finding's metric, averaged over runs; None if it does not apply."""
        if found["party"] not in self.parties or "membership" not in found["target"]:
            return None
        if found["measure"] == "AUC":
            return area_of_privacy(self.epsilon, self.delta)
        if found["measure"].startswith(_RATE):
            rate = float(found["measure"].removeprefix(_RATE).split()[0]) / 100
            return true_positive_rate_of_privacy(self.epsilon, self.delta, rate)
        return None


def noise_guarantee(recipe: Recipe, spent: Mapping[str, Any], reader: str) -> Guarantee | None:
    """Return the differential privacy guarantee that the recipe's noise gives; None without noise.

    Args:
        spent: privacy spent after all rounds: client-level `epsilon`, or sample-level `example_epsilon`.
        reader: the party that has the final model.
    """
    found, settings = list[Guarantee](), recipe.privacy
    if (example := spent.get("example_epsilon")) is not None:
        found.append(Guarantee(float(example), settings.delta, {"server", reader}))
    if (client := spent.get("epsilon")) is not None:
        protected = {"server", reader} if settings.noise in ("local", "distributed") else {reader}
        found.append(Guarantee(*record_level_privacy(float(client), settings.delta), protected))
    return min(found, key=lambda each: each.epsilon, default=None)


def compute_bounds(played: RunViews, recipe: Recipe, noise: Guarantee | None) -> Sequence[Record]:
    """Run the loss threshold attack on the final model, and return its result with the bounds for this run.

    Returns:
        Records with the fields of `Success`, and the `condition` of each bound; [] for losses that may be negative.
    """
    if not len(played.training.task.test):
        return []
    rand = played.training.rand.fold("audit", "model")
    members, others = training_and_other_samples(played, rand)
    samples = concatenate_samples(members, others)
    losses = per_sample_losses(adversary_training(played.knowledge, samples, rand), played.parameters, samples)
    information, settings = None, recipe.privacy
    if settings.noise_multiplier and settings.noise != "tree" and noise is not None:
        share = recipe.program.keywords.get("cohort", 10) / recipe.workers
        releases = math.ceil(played.of * min(1.0, share))
        numel = played.training.layout.numel
        information = information_of_noise(1.0, settings.noise_multiplier, numel, releases)
    inside, outside = losses.split([len(members), len(others)])
    epsilon, delta = (None, 0.0) if noise is None else (noise.epsilon, noise.delta)
    try:
        found = attack_and_bounds(inside, outside, information=information, epsilon=epsilon, delta=delta)
    except DataError:  # a loss is negative
        return []
    conditions = {
        "mutual information": "records are independent, and noise is added as in [privacy]",
        "differential privacy": ""
        if noise is None
        else f"epsilon = {noise.epsilon:.3g} and delta = {noise.delta:.2g} for a record",
        "loss threshold": "measured, with its 95 % confidence interval",
    }
    return [{**asdict(each), "condition": conditions.get(each.name, "no loss is negative")} for each in found]
