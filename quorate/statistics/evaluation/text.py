"""A validation as lines for the console."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from quorate.statistics.results import Estimate, Gain, Performance, Validation

LABELS = {
    "auc": "AUC",
    "concordance": "concordance",
    "r2": "R2",
    "rmse": "RMSE",
    "mae": "MAE",
    "brier": "Brier score",
    "calibration_slope": "calibration slope",
    "observed_over_expected": "observed/expected",
    "mean_error": "mean error",
    "sensitivity": "sensitivity",
    "specificity": "specificity",
    "accuracy": "accuracy",
}
MAX_SITES = 12
"""The largest number of sites that get a line each."""
_DESIGNS = {
    "apparent": "on the rows of the fit (optimistic)",
    "external": "the unchanged model",
    "held_out": "on held-out rows",
    "overlapping": "on test rows that repeat training rows (optimistic)",
    "cross_validation": "in cross-validation",
    "leave_one_site_out": "at the site that was left out",
}
_AT_THRESHOLD = ("sensitivity", "specificity", "accuracy")
_CALIBRATION = ("calibration_slope", "observed_over_expected", "mean_error")


def format_estimate(estimate: Estimate, sign: str = "") -> str:
    """Return a value with its interval, such as `0.812 (0.771 to 0.847)`."""
    numbers = [each for each in (estimate.value, estimate.lower, estimate.upper) if each is not None]
    largest = max(map(abs, numbers))
    style = ".3f" if 0.005 <= largest < 100 or largest == 0 else ".1f" if 100 <= largest < 1e9 else ".2e"
    value, *bounds = (format(each, sign + style) for each in numbers)
    return f"{value} ({' to '.join(bounds)})" if bounds else value


def _format_metrics(performance: Performance, names: list[str]) -> str:
    """Format the named metrics with their intervals as a comma-separated list."""
    return ", ".join(f"{LABELS.get(name, name)} {format_estimate(performance.measures[name])}" for name in names)


def _format_counts(performance: Performance) -> list[str]:
    """Return texts such as "1,200 rows" and "80 events" for the counts that are not withheld."""
    counts = ((performance.rows, "rows"), (performance.events, "events"))
    return [f"{count:,} {unit}" for count, unit in counts if count is not None]


def _describe_gain(gain: Gain) -> str:
    """Format the verdict on a site's gain from federating, with the metric's difference if it is known."""
    if gain.difference is None:
        return gain.verdict
    return f"{gain.verdict}, {LABELS.get(gain.measure, gain.measure)} {format_estimate(gain.difference, '+')}"


def describe(validation: Validation, sites: Mapping[int, str] | None = None) -> list[str]:
    """Return console lines with a validation's pooled metrics, each site's main metric, and the gain from federating.

    Args:
        sites: The names of the sites by their numbers; None: no line for each site.
    """
    pooled, folds = validation.pooled, f" with {validation.folds} folds" if validation.folds else ""
    count = len(validation.by_site)
    counts = ", ".join([*_format_counts(pooled), *([f"{count} site{'s' * (count > 1)}"] if count else [])])
    intervals = ", with 95 % intervals" if validation.design != "external" or validation.method else ""
    lines = [f"{_DESIGNS[validation.design]}{folds}{f' ({counts})' if counts else ''}{intervals}:"]
    at_threshold = [name for name in pooled.measures if name in _AT_THRESHOLD and validation.threshold is not None]
    calibration = [name for name in pooled.measures if name in _CALIBRATION]
    main = [name for name in pooled.measures if name not in (*at_threshold, *calibration)]
    lines += [f"  {_format_metrics(pooled, names)}" for names in (main, calibration) if names]
    if at_threshold:
        lines.append(f"  at the threshold {validation.threshold:g}: {_format_metrics(pooled, at_threshold)}")
    if pooled.note:
        lines.append(f"  {pooled.note} (`min_cell`)" if "withheld" in pooled.note else f"  {pooled.note}")
    if sites is not None and len(validation.by_site) <= MAX_SITES:
        for site, performance in validation.by_site.items():
            shown = [name for name in main[:1] if name in performance.measures]
            parts = [_format_metrics(performance, shown) or performance.note or "no metric"]
            if site in validation.gains:
                parts.append(f"against its own model: {_describe_gain(validation.gains[site])}")
            lines.append(f"  {sites.get(site, f'site {site}')}: {'; '.join(parts)}")
    return [*lines, *_count_verdicts(validation), *validation.warnings]


def _describe_briefly(validation: Validation) -> list[str]:
    """Return one line with a validation's main metrics, the gain from federating, and its warnings."""
    pooled = validation.pooled
    main = [name for name in pooled.measures if name not in (*_AT_THRESHOLD, *_CALIBRATION)]
    metrics = _format_metrics(pooled, main or list(pooled.measures))
    design = _DESIGNS[validation.design]
    lines = [f"{design}, with 95 % intervals: {metrics}"] if metrics else []
    lines += _count_verdicts(validation)
    if pooled.note:  # as a warning, since other lines are cut to fit the screen
        lines.append(f"warning: {design}: {pooled.note}")
    return lines + [f"warning: {each}" for each in validation.warnings]


def _count_verdicts(validation: Validation) -> list[str]:
    """Return a line that says at how many sites federating helps, if that was tested."""
    if not validation.gains:
        return []
    verdicts = Counter(each.verdict for each in validation.gains.values())
    unknown = verdicts["can't tell"]
    return [
        f"is federating worth it? better than the site's own model at {verdicts['better']} of {verdicts.total()} sites,"
        f" worse at {verdicts['worse']}, can't tell at {unknown}"
    ]
