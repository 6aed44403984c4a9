"""Experiments without runs, from given results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorate.analyses.experiments.experiment import Experiment, Row
from quorate.analyses.experiments.measure import Measure
from quorate.analyses.experiments.trials import Outcome
from quorate.analyses.experiments.variants import Variant
from tests.analyses.experiments.few import small


def outcome(value: float | None, folder: str = "none", **more: Any) -> Outcome:
    """Return a run with an accuracy, or a failed one."""
    costs = {"steps": 12, "clock_seconds": 2.0, "wall_seconds": 1.0, "bytes": 1000}
    result = {"accuracy": value, "loss": None if value is None else 1 - value, "metrics": {"accuracy": value}}
    return Outcome(Path(folder), {}, "the loss is not finite") if value is None else Outcome(
        Path(folder), result | costs | more
    )  # fmt: skip


def experiment(results: Mapping[str, Sequence[float | None]], metric: str = "accuracy", **settings: Any) -> Experiment:
    """Return an experiment with accuracies by variant.

    Args:
        settings: values of a setting, one for each variant.
    """
    rows = []
    for place, (name, values) in enumerate(results.items()):
        own = {key.replace("__", "."): each[place] for key, each in settings.items()}
        rows.append(Row(Variant(name, small(), own), {seed: outcome(value) for seed, value in enumerate(values)}))
    return Experiment(tuple(rows), Measure(metric))
