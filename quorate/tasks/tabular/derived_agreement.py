"""How a federation agrees on derived inputs. They follow from the counts that the server has anyway."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from quorate.tasks.columns.derived_choice import Distribution, add_derived, compute_extra_decay
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.histograms import _list_bounds
from quorate.tasks.columns.shared import SharedColumn, split_counts_by_column


def wants_derived(task: Mapping[str, Any]) -> bool:
    """Return whether a recipe's [task] asks for derived inputs."""
    return task.get("model") != "linear" and task.get("preprocessing", "auto") == "auto"


def settle_derived(
    found: Mapping[str, Any],
    task: Mapping[str, Any],
    agreed: Sequence[SharedColumn],
    total: np.ndarray,
    *,
    is_noisy: bool,
    is_coarse: bool,
) -> dict[str, Any]:
    """Return the agreed settings with derived inputs, and with the weight decay for them."""
    counted = {each.name: (each.edges, own[:-1]) for each, own in split_counts_by_column(agreed, total.round())}

    def describe(feature: Feature) -> Distribution:
        """Estimate a column's distribution. Counts don't show whether dates have times, and no site is asked."""
        if is_noisy:  # the noise hides the tails
            return Distribution.from_scale(feature)
        edges, counts = counted[feature.name]
        lows, highs = _list_bounds(edges)
        return Distribution(((lows + highs) / 2)[counts > 0], counts[counts > 0], has_times=True)

    rows = max(1, round(total[-agreed[-1].size :].sum()))
    *predictors, target = map(Feature.model_validate, found["features"])
    predictors = add_derived(predictors, describe, rows, is_exact=not (is_noisy or is_coarse))
    settled = dict(found)
    settled["features"] = [each.model_dump(mode="json", exclude_defaults=True) for each in (*predictors, target)]
    if task.get("l2") is None:
        settled["l2"] += compute_extra_decay(predictors) / rows
    return settled
