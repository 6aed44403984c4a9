"""Labels the metrics that rest on stored answers of sites of version 0.6, which evaluated groups instead of rows."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.core.warning_kinds import DataLimit
from quorate.statistics.inputs.predictions import Outcome
from quorate.statistics.results import Performance, Validation

_MIN_GROUPS = 3  # of each outcome, below which such a site sends no metrics of its own
_ROUNDED_EVENTS = "Their numbers of events were rounded to whole groups, and are not shown."
_HIDDEN_ERRORS = "Their largest errors count as smaller ones, so RMSE and R2 can be far too good."
_EFFECTS: dict[Outcome, str] = {
    "binary": _ROUNDED_EVENTS,
    "survival": _ROUNDED_EVENTS,
    "classes": "Their numbers of wrong predictions were rounded to whole groups.",
    "number": _HIDDEN_ERRORS,
    "count": _HIDDEN_ERRORS,
}


def label_grouped_rows(
    validation: Validation, group_sizes: Mapping[int, int], outcome: Outcome, has_groups: bool
) -> Validation:
    """Return a validation whose notes, warnings and method say which metrics are those of grouped rows.

    Args:
        group_sizes: The fewest people in a group, for each site that has grouped its rows.
        has_groups: Whether a person may have several rows.
    """
    if not group_sizes:
        return validation
    size = max(group_sizes.values())
    by_site = dict(validation.by_site)
    for site in group_sizes.keys() & by_site.keys():
        by_site[site] = _label(by_site[site], group_sizes[site])
    change = (
        f"The metrics are approximate: at {len(group_sizes)} of the sites, version 0.6 first gave groups of at least"
        f" {size} people (`min_cell`) one value each, and the intervals don't include this error. {_EFFECTS[outcome]}"
    )
    method = f"{validation.method} {change}"
    if has_groups and outcome != "survival":
        method += " These sites replaced people by equally large clusters of similar rows, which widens intervals."
    warning = DataLimit(f"{change} For the metrics of the true rows, run it again.")
    update = {
        "pooled": _label(validation.pooled, size),
        "by_site": by_site,
        "method": method,
        "warnings": (*validation.warnings, warning),
    }
    return validation.model_copy(update=update)


def _label(performance: Performance, size: int) -> Performance:
    """Return metrics with a note on the groups, and without the number of events, which was rounded."""
    note = performance.note
    if performance.measures:
        note = "; ".join(filter(None, (f"approximate: of groups of {size} people, not of the true rows", note)))
    elif not note:
        note = f"no metrics: groups of {size} need about {_MIN_GROUPS * size} people, and as many with each outcome"
    return performance.model_copy(update={"events": None, "note": note})
