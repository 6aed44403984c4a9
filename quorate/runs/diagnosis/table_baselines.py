"""Compares a table's model with a linear model and with boosted trees, where that needs no further disclosure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from quorate.core.run_facts import is_simulated
from quorate.runs.diagnosis.evidence import Evidence

_MARGIN = 0.005  # of R² or AUC, within which two models count as equal
_NAMES = {"linear": "linear model", "trees": "boosted trees"}


def compare_with_baselines(evidence: Evidence) -> dict[str, Any] | None:
    """Return the entry `table_baselines` of a diagnosis; None if the run gets none."""
    measure, label = ("r2", "R2") if "r2" in evidence.measures else ("auc", "AUC")
    own = evidence.measures.get(measure, math.nan)
    if evidence.tested is None or evidence.diverged or not math.isfinite(own) or not _may_fit(evidence):
        return None
    from quorate.tasks.tabular.baselines import score_baselines

    training = evidence.tested.training
    scores = score_baselines(training.task, training.rand.fold("diagnosis", "baselines").generator())
    if not scores:
        return None
    values = {name: scores[key] for key, name in _NAMES.items() if key in scores}
    listed = "; ".join(f"{name}: {value:.4f}" for name, value in values.items())
    warning = None
    if scores["linear"] > own + _MARGIN:
        warning = f"a linear model beats this one on the test rows ({label} {scores['linear']:.4f} against {own:.4f});"
        warning += " train longer, or try another `lr` or `l2`"
        if evidence.recipe.tables["task"].get("model") != "linear":
            warning += ', or model = "linear" in [task]'
    return {
        "values": {"this run": own, **values},
        "sentence": f"{label} {own:.4f} ({listed}).",
        "caption": _describe_fit(label, scores, len(training.task.train)),
        "warning": warning,
    }


def _may_fit(evidence: Evidence) -> bool:
    """Return whether a table's rows are in one place, and no epsilon is claimed, which would not cover the scores."""
    recipe = evidence.recipe
    plan = recipe.plan(evidence.size)
    if not plan.trains:
        return False
    if recipe.privacy.noise_multiplier or recipe.privacy.example_noise_multiplier:
        return False
    return not plan.federated or is_simulated(evidence.facts)


def _describe_fit(label: str, scores: Mapping[str, Any], rows: int) -> str:
    trees = "Boosted trees would take too long for so many inputs and classes."
    if "trees" in scores:
        trees = f"The trees are its HistGradientBoosting with {scores['rounds']} rounds."
    return (
        f"The {label} on the same test rows. The baselines are fitted to {scores['rows']:,} of {rows:,} training rows,"
        f" without tuning. The linear model is scikit-learn's ridge or logistic regression. {trees}"
        " The training loss in the curves includes the penalty `l2`, which can be most of it for a small table."
    )
