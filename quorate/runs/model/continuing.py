"""What a run takes over from the one that its `weights` name, so that the weights keep their meaning."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from quorate.core import registry
from quorate.core.errors import RecipeError, RunError
from quorate.core.files import parse_toml, quote_path, read_text
from quorate.core.release_rules import ReleaseRules
from quorate.core.warning_kinds import DataLimit
from quorate.runs.model.signature_file import read_signature
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.trained import TrainedColumns
from quorate.tasks.common.signature import ENCODING

_INHERITED = ("features", "pixel_range", "event", "threshold")
_OF_INPUTS = ("size", "colours", "quantize")  # settings with which the same weights give other outputs


def inherit_settings(recipe: Recipe) -> Recipe:
    """Return a new run's recipe with the encoding and the classes of the run that it continues, if there is one.

    Raises:
        RecipeError: If the recipe contradicts them.
    """
    task = recipe.tables["task"]
    if not isinstance(task.get("weights"), str):
        return recipe
    parent = recipe.folder / task["weights"]
    before = _read_recipe(parent).get("task", {})
    if before.get("name") != task["name"] or not _has_features(before):
        return recipe
    if _scores_regression(recipe):
        return recipe
    *inputs, target = features = list(map(Feature.model_validate, before["features"]))
    if task.get("features") and list(map(Feature.model_validate, task["features"])) != features:
        _refuse(parent, "other `features`")
    if task.get("classes") and set(task["classes"]) != set(target.categories):
        _refuse(parent, f"the classes {', '.join(target.categories)}")
    if recipe.task_properties.reads_table:
        if normalize_name(task["target"]) != normalize_name(target.name):
            _refuse(parent, f"the target `{target.name}`")
        names = [each.name for each in inputs]
        if set(map(normalize_name, names)) - set(map(normalize_name, task.get("predictors") or names)):
            _refuse(parent, f"the predictors {', '.join(names)}")
        _require_same_limits(parent, before, task)
    inherited = {key: before[key] for key in _INHERITED if key in before and task.get(key) in (None, [], ())}
    if task.get("class_weights") == "balanced" and "class_weights" in before:
        inherited["class_weights"] = before["class_weights"]
    if "l2" in before and task.get("l2") is None:  # sites don't count their rows again
        inherited["l2"] = before["l2"]
    return recipe.with_task(inherited)


def check_continuation(recipe: Recipe, task: Task) -> Iterator[str]:
    """Yield notes on how a new run differs from the one whose weights it loads.

    Raises:
        RecipeError: If the weights would get another meaning, or trained layers would be lost.
    """
    parent = task.weights
    before = {} if parent is None else _read_recipe(parent)
    if parent is None or not before:
        return
    yield from _check_personal_models(parent, before)
    for key in _OF_INPUTS:
        old, new = (each["task"].get(key, "none") for each in (before, recipe.tables))
        if old != new and before["task"]["name"] == recipe.tables["task"]["name"]:
            yield f"`{parent}` was trained with {key} = {old!r}, so its weights give other outputs with {new!r}"
    if _has_features(before["task"]) and _has_features(task.settled):
        old, new = (list(map(Feature.model_validate, each["features"])) for each in (before["task"], task.settled))
        if _scores_regression(recipe):  # which may have read columns that are not in its formula
            old = [each for each in old if each.name in {kept.name for kept in new}]
        if old[:-1] != new[:-1] or old[-1].categories != new[-1].categories:
            _refuse(parent, "other classes or `features`, which its recipe.toml lists")
    signature = read_signature(parent)
    known = {} if signature is None else signature.fitted
    if signature is not None and signature.columns and task.train.columns not in (None, signature.columns):
        _refuse(parent, f"the columns {', '.join(signature.columns)}, in this order")
    fitted = json.loads(json.dumps(task._fitted()))
    for what, now in fitted.get(ENCODING, {}).items():
        if what not in known.get(ENCODING, {}):
            yield DataLimit(f"`{parent}` has not stored its encoding of the {what}; its weights fit only the same data")
        elif known[ENCODING][what] != now:
            _refuse(parent, f"another encoding of the {what}, which follows from the data")
    if known.get("columns") and fitted.get("columns"):
        earlier, later = (TrainedColumns.model_validate(each["columns"]) for each in (known, fitted))
        names = [each["name"] for each in task.settled["features"]]
        earlier.require_same_units(
            later, [each["name"] for each in task.settled["features"] if "unit" not in each], "site.toml"
        )
        yield from earlier.compare(later, names)


def _scores_regression(recipe: Recipe) -> bool:
    """Return whether the recipe has taken over a regression's settings, which it does when it is read."""
    return recipe.task_properties.reads_table and bool(recipe.tables["task"].get("regression"))


def _has_features(task: Mapping[str, Any]) -> bool:
    features = task.get("features")
    return isinstance(features, list) and bool(features) and all(isinstance(each, dict) for each in features)


def _read_recipe(run: Path) -> dict[str, Any]:
    """Return the tables of a run's recipe, without importing its code; {} if the path is no run."""
    if not (run / "run.json").is_file() or not (run / "recipe.toml").is_file():
        return {}
    try:
        return parse_toml(read_text(run / "recipe.toml"))
    except (OSError, ValueError) as error:
        raise RunError(f"`{run / 'recipe.toml'}` can't be read: {error}") from error


def _require_same_limits(parent: Path, before: Mapping[str, Any], task: Mapping[str, Any]) -> None:
    """Refuse a linear model if only one of the runs limits its inputs, as version 0.3 did."""
    rules = ReleaseRules.from_facts(json.loads((parent / "run.json").read_bytes()))
    was_limited = rules.old_splits or rules.old_reading or before.get("preprocessing") == "0.3"
    if task.get("model") == "linear" and was_limited != (task.get("preprocessing") == "0.3"):
        _refuse(parent, 'preprocessing = "0.3"' if was_limited else 'preprocessing = "auto"')


def _check_personal_models(parent: Path, before: Mapping[str, Any]) -> Iterator[str]:
    if "rank" in json.loads((parent / "run.json").read_bytes()):  # a client's folder holds its own model
        return
    name = before.get("algorithm", {}).get("name", "")
    algorithm = registry.find("algorithm", name, None) if registry.exists("algorithm", name) else None
    if lacks_global_model(algorithm):
        raise RecipeError(
            f"the clients of `{parent}` have kept personal layers, which are untrained in its global model",
            f"at a site, name its own folder `model` as `weights`; in a simulation, the file of `quorate export"
            f' {quote_path(parent)} --client 0`; for the shared layers alone, "{parent / "parameters.safetensors"}"',
        )
    if getattr(algorithm, "has_personal_models", False) or before.get("buffers", {}).get("name") == "local":
        yield f"only the global model of `{parent}` is continued; personal models and statistics begin from it"


def _refuse(parent: Path, what: str) -> NoReturn:
    raise RecipeError(
        f"`weights` continues `{parent}`, which was trained with {what}",
        f'use the same; or take its tensors as mere initial values: weights = "{parent / "parameters.safetensors"}"',
    )


def lacks_global_model(algorithm: Any) -> bool:
    """Return whether a federated algorithm leaves some layers of the server's model untrained."""
    return getattr(algorithm, "has_personal_models", False) and not getattr(algorithm, "_trains_global_model", False)
