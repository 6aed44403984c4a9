"""Selects a run's device and thread count from the options, the recipe, or the settings of the stopped run."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import Tensor

from quorate.core.devices import count_gpus, describe_unused_gpu, resolve_device
from quorate.core.errors import RecipeError
from quorate.core.warning_kinds import SpeedLimit
from quorate.runs.open_run import Log
from quorate.runs.recipe.recipe import Recipe
from quorate.training.gradient import Batch
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_OWN_CODE = (
    "the device {} is not used: the task's own training function receives the model on the CPU, and has to move model"
    " and batches itself"
)


class UnusedDevice(SpeedLimit):
    """A warning that a training run can't use the requested device."""


def with_settings(recipe: Recipe, table: str, **values: Any) -> Recipe:
    """Return a recipe with other values in [simulator] or [processes]; None keeps a value."""
    given = {name: value for name, value in values.items() if value is not None}
    return replace(recipe, **{table: getattr(recipe, table).model_copy(update=given)}) if given else recipe


def suggest_gpu(recipe: Recipe, device: str | None, option: str = "--device {}") -> list[str]:
    """Return a hint if this machine has a GPU, and neither an option nor the recipe names a device."""
    return [] if device is not None or "device" in recipe.processes.model_fields_set else describe_unused_gpu(option)


def choose_shared_device(recipe: Recipe, device: str | None, log: Log) -> str:
    """Return the device that all workers on this machine share: `device` if given, otherwise the recipe's.

    A recipe for a cluster with GPUs can be tried on a machine without one.

    Raises:
        RecipeError: if the option names a device that this machine lacks, or that can't train the recipe.
    """
    if device == "mps":
        require_mps_support(recipe)
    if device is None and recipe.processes.device == "cuda" and not count_gpus():
        log(
            SpeedLimit(
                'computing on the CPU: the recipe has `device = "cuda"`, but PyTorch finds no GPU on this machine'
            )
        )
        return "cpu"
    chosen = resolve_device(device or recipe.processes.device)
    require_tolerance(recipe, chosen)
    return chosen


def is_audited(recipe: Recipe) -> bool:
    """Return whether the server or auditors of a federation recompute some updates of its clients."""
    return recipe.plan(recipe.workers).federated and bool(recipe.tables["program"].get("audits"))


def require_tolerance(recipe: Recipe, device: str, threads: int = 1) -> None:
    """Reject a device or thread count with which honest clients would fail audits, which use one CPU thread.

    Raises:
        RecipeError: if audits compare updates bit by bit.
    """
    if is_audited(recipe) and not recipe.tables["program"].get("tolerance") and (device != "cpu" or threads > 1):
        used, plain = (device, "--device cpu") if device != "cpu" else (f"{threads} threads", "--threads 1")
        raise RecipeError(
            f"audits compare updates bit by bit, but those computed with {used} may be rounded differently, so that"
            " honest clients would be excluded",
            f"tolerance = 0.01 in [program], for the server and all clients; or {plain}",
        )


def require_repeatable(recipe: Recipe, training: Training, shard: Tensor) -> None:
    """Reject audits of a GPU client whose model uses random numbers, since an auditor's CPU can't reproduce them.

    Raises:
        RecipeError: if the model uses random numbers.
    """
    if training.device.type == "cpu" or not is_audited(recipe) or not len(shard):
        return
    trial = shard[:1].repeat(2)  # twice: batch normalisation needs two
    training.gradient.probe(training.initial().clone(), Batch(trial, 2, ("trial", 0, 0), training.rand))
    if training.gradient.stochastic:
        raise RecipeError(
            f"the model uses random numbers, as dropout does; audits can't reproduce those drawn on {training.device},"
            " whatever the tolerance",
            "a model without dropout, or --device cpu",
        )


def require_mps_support(recipe: Recipe) -> None:
    """Reject Apple's GPU (mps) for a recipe that needs float64: DP-SGD, or a program that is not federated.

    Raises:
        RecipeError: naming the part of the recipe.
    """
    if not recipe.plan(recipe.workers).federated:
        name = recipe.tables["program"]["name"]
        raise RecipeError(
            f"Apple's GPU (mps) trains the clients of federated programs only, but the program is `{name}`",
            "--device cpu",
        )
    if recipe.privacy.example_clip_norm is not None:
        raise RecipeError("DP-SGD (`example_clip_norm`) needs float64, which Apple's GPU (mps) lacks", "--device cpu")


def move_training(recipe: Recipe, training: PreparedTask, device: str, log: Log) -> None:
    """Move a task that was loaded and checked on the CPU to a device; in a federation, move only the model.

    Raises:
        RecipeError: if the device can't train it.
    """
    if device == "cpu":
        return
    if getattr(training, "own_code", None) is not None:
        log(UnusedDevice(_OWN_CODE.format(device)))
        return
    if device == "mps":
        require_mps_support(recipe)
    training.move_to(device, model_only=recipe.plan(recipe.workers).federated)
    log(f"computing on {device}")
