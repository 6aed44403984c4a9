"""Further settings of the task `table`, beyond the features, that a server derives from the counts of all sites."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from quorate.tasks.columns import histograms
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.shared import SharedColumn, split_counts_by_column
from quorate.tasks.tabular.events import merge_other_classes
from quorate.tasks.tabular.outcome import balance_classes


def complete_settings(
    found: Mapping[str, Any], task: Mapping[str, Any], agreed: Sequence[SharedColumn], total: np.ndarray, noisy: bool
) -> dict[str, Any]:
    """Return the agreed settings with balanced class weights, and with the scales of a linear model's inputs.

    Args:
        found: The settings derived so far: the features and the weight decay.
        task: The recipe's [task].
        total: The counts of all sites.
        noisy: Whether the counts have noise, which hides the tails of distributions.
    """
    counts = {
        column.name: (column, own) for column, own in split_counts_by_column(agreed, total if noisy else total.round())
    }
    features, more = [dict(each) for each in found["features"]], dict[str, Any]()
    if task.get("model") == "linear" and task.get("preprocessing") != "0.3" and not noisy:
        for feature in (each for each in features[:-1] if each["kind"] != "category"):
            column, own = counts[feature["name"]]
            mean, deviation = histograms.estimate_moments(column.edges, own[:-1])
            feature["scale"] = math.hypot(deviation, mean - feature.get("center", 0.0)) or feature.get("scale", 1.0)
    if task.get("class_weights") == "balanced" and features and features[-1].get("categories"):
        target = Feature.model_validate(features[-1])
        column, own = counts[target.name]
        rows = [own[column.categories.index(name)] for name in target.categories]
        merged = merge_other_classes(target, task.get("event"))
        if merged.merged:
            events = rows[target.categories.index(merged.categories[1])]
            rows = [sum(rows) - events, events]
        more["class_weights"] = balance_classes(merged, rows)
    return {**found, "features": features, **more}
