"""Explains why an honest proof from version 0.3 or earlier may fail; `docs/upgrading.md` lists the causes."""

from __future__ import annotations

import json

from quorate.runs.recipe.recipe import Recipe
from quorate.training.frozen_state import frozen_parameters
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_UNCHANGED_TASKS = ("cifar10", "digits", "digits_cnn", "logistic_regression", "mnist", "svm")
"""Tasks whose data, model and loss are not affected by any correction."""


def explain_correction(recipe: Recipe, size: int, training: PreparedTask) -> str | None:
    """Return why versions up to 0.3 may have computed other results for a recipe; None if they computed the same."""
    program = recipe.tables["program"]["name"]
    if program in ("auto", "blind_vote"):
        return f"versions up to 0.3 recorded proofs of `{program}` that no version can verify; record it again"
    if not recipe.is_exact(size):
        return f"versions up to 0.3 computed {size} simulated workers at once, with other rounding; record it again"
    if (correction := _find_correction(training)) is not None:
        return (
            f"versions up to 0.3 {correction}, which has since been corrected; verify the proof with the version that"
            " recorded it"
        )
    has_own_code = ".py:" in json.dumps(dict(recipe.tables), default=str)
    if recipe.tables["task"]["name"] in _UNCHANGED_TASKS and not has_own_code:
        return None
    return (
        'the proof comes from a version up to 0.3, and the results of such runs have since been corrected (see "Changed'
        ' results in 0.4" in docs/upgrading.md); verify it with the version that recorded it'
    )


def _find_correction(training: PreparedTask) -> str | None:
    """Describe the old behaviour, since corrected, that is known to affect this task; None if there is none."""
    if not isinstance(training, Training):
        return None
    if training.loss_weights.vary:
        return "weighted this loss by the number of samples, and not by its normaliser"
    frozen = frozen_parameters(training.gradient.objective)
    if any(name in frozen for name, _, _ in training.layout.places[len(training.layout.parameters.places) :]):
        return "did not store frozen parameters that the model changes"
    return None
