"""Recipes of all programs are refused by `check` and `run` alike, or run with an effect of each setting.

CI runs a seeded sample; `QUORATE_ALL_CASES=1` runs more random recipes, and all pairs of a program and a setting.
"""

from __future__ import annotations

import math
import os
import random
import re

import pytest

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.runs import run_folder
from quorate.runs.preparation.component_trial import find_uncalled
from quorate.runs.preparation.setting_checks import find_idle
from quorate.runs.run import resume, simulate
from tests.commands import metrics, stop_at
from tests.conformance.recipes.drawing import PROGRAMS, build_recipe, draw_recipe, list_variants, make_plain_tables
from tests.runs.check_lines import summary

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
SEEDS = range(len(PROGRAMS) * (12 if ALL_CASES else 1))
STRONG_SETTINGS = {
    "codec": {"codec": [{"name": "bf16"}]},
    "aggregator": {"aggregator": {"name": "median", "f": 1}},
    "pre_aggregator": {"pre_aggregator": [{"name": "norm_clipping", "radius": 1e-4}]},
    "collective": {"collective": {"name": "naive"}},
    "partition": {"partition": {"name": "by_size"}},
    "learning_rate": {"learning_rate": {"name": "steps", "at": [1]}},
    "clip_norm": {"optimizer.clip_norm": 1e-3},
    "precision": {"training.precision": "bfloat16"},
    "buffers": {"buffers.name": "frozen"},
    "unfreeze": {"unfreeze": {"0": 2}},
    "distance_correlation": {"distance_correlation": {"0": 0.3}},
    "attack": {"attack": {"name": "sign_flip"}},
    "attack alone": {"attack": {"name": "sign_flip"}, "adversary.knowledge": "own"},
    "attack on data": {"attack": {"name": "label_flip"}},
}
"""Settings that change even a run of a few steps; a label begins with the word by which a note names the setting."""
PAIRS = [(program, label) for program in PROGRAMS for label in STRONG_SETTINGS]
if not ALL_CASES:
    PAIRS = [*random.Random(0).sample(PAIRS, 16), ("volunteers", "aggregator"), ("blind_vote", "unfreeze")]


def train(recipe, folder, notes=None, progress=None):
    """Simulate a recipe without a report, and return its result."""
    notes = [] if notes is None else notes
    more = {run_folder.WITHOUT_REPORT: "it takes longer than the run"}
    return simulate(recipe, recipe.workers, folder, progress=progress, log=notes.append, more=more)


def fingerprint(result, folder):
    """Return a run's model, traffic and time, and the last metrics, which count the forgeries that were outvoted."""
    last = metrics(folder)[-1]
    return [result["parameters_sha256"], result["bytes"], result["clock_seconds"], last]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_random_recipe_is_refused_by_check_and_run_or_trains_and_resumes(seed, tmp_path):
    tables, settings = draw_recipe(seed)
    print(tables, settings)
    recipe = build_recipe(tables, settings)
    try:
        result = train(recipe, tmp_path / "whole")
    except QuorateError as error:
        if "attack" in settings and isinstance(error, RunError):
            return  # the attack has succeeded
        assert not re.search(r"[a-z]Error\b", error.problem)  # noqa: PT017
        with pytest.raises(QuorateError):
            summary(recipe)
        return
    if "attack" not in settings:
        summary(recipe)
        assert math.isfinite(result["loss"])

    training = recipe.training(recipe.workers, None, divided=True)
    idle = {setting.name for setting in find_idle(recipe, recipe.workers, training)}
    uncalled = find_uncalled(recipe, recipe.workers, training, settings.keys() - idle)
    assert uncalled is None or uncalled.tables == []

    with pytest.raises(KeyboardInterrupt):
        train(recipe, tmp_path / "stopped", progress=stop_at(3))
    resumed = resume(tmp_path / "stopped")
    if not recipe.plan(recipe.workers).nondeterministic:
        assert resumed["parameters_sha256"] == result["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize(("program", "label"), PAIRS)
def test_setting_changes_the_run_or_is_refused_or_noted(program, label, tmp_path):
    tables = make_plain_tables(program, normalises=label == "buffers") | {"self_check": {"enabled": False}}
    variants = [{}]
    if ALL_CASES:
        variants += list_variants(program)
    for number, variant in enumerate(variants):
        notes = []
        try:
            recipe = build_recipe(tables, variant | STRONG_SETTINGS[label])
            changed = train(recipe, tmp_path / f"changed-{number}", notes)
        except QuorateError as error:
            if isinstance(error, RecipeError) or isinstance(error.__cause__, RecipeError):
                continue
            raise
        plain = train(build_recipe(tables, variant), tmp_path / f"plain-{number}")
        is_same = fingerprint(changed, tmp_path / f"changed-{number}") == fingerprint(
            plain, tmp_path / f"plain-{number}"
        )
        is_noted = any(label.split()[0] in note.partition(" has no effect")[0] for note in notes if "no effect" in note)
        assert is_same == is_noted, variant
