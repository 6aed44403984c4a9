"""How a federation agrees on derived inputs. They follow from the counts that the server has anyway."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from quorate.tasks.columns._derived import count_derived
from quorate.tasks.columns._derived_choice import Distribution, add_derived, compute_extra_decay
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.histograms import _list_bounds
from quorate.tasks.columns.shared import SharedColumn, split_counts_by_column

OLD_SITES = (
    "a site runs version 0.5 or earlier, so dates give no season, weekday or hour, and skewed numbers are clipped;"
    " upgrade all sites for a better model"
)
LATE_OLD_SITE = (
    "this run derives inputs from numbers and dates, which needs version 0.6 and the server's [task]: upgrade this"
    ' site, or begin a new run with preprocessing = "0.5" in the server\'s [task]'
)
_MARK = (2.0,)  # the `edges` by which a site says that it can compute derived inputs; earlier servers ignore them


def wants_derived(task: Mapping[str, Any]) -> bool:
    """Return whether a recipe's [task] asks for derived inputs."""
    return task.get("model") != "linear" and task.get("preprocessing", "auto") == "auto"


def offer_derived(shared: Sequence[SharedColumn]) -> list[SharedColumn]:
    """Return a site's description of its columns with a mark on each numeric predictor."""
    marked = [each if each.kind == "category" else each.model_copy(update={"edges": _MARK}) for each in shared[:-1]]
    return [*marked, shared[-1]]


def all_offer_derived(sites: Iterable[Sequence[SharedColumn]]) -> bool:
    """Return whether all sites have marked their numeric predictors."""
    return all(each.kind == "category" or each.edges == _MARK for site in sites for each in site[:-1])


def lacks_derived(own: Sequence[Mapping[str, Any]], task: Mapping[str, Any]) -> bool:
    """Return whether a settled [task] has derived inputs which a site's description of its columns does not offer."""
    if not wants_derived(task) or not any(count_derived(Feature.model_validate(each)) for each in task["features"]):
        return False
    return not all_offer_derived([[SharedColumn.model_validate(each) for each in own]])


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
