"""The columns of the matrix: what each general setting means, as a check of one row."""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable
from functools import partial
from typing import Literal, get_args, get_origin
from unittest.mock import patch

import torch
from torch.nn import functional

from quorate.core import registry
from quorate.runs.recipe.recipe import SETTINGS
from quorate.training.distance_correlation import biased_distance_correlation, distance_correlation
from tests.conformance.settings import tasks
from tests.conformance.settings.plain_loop import PlainLoop
from tests.conformance.settings.rows import LR, STEPS, TASKS, Outcome, Refused, Row, assert_close
from tests.conformance.settings.tasks import BATCH

CLIP_NORM = 0.25
_WATCHED = {"task.feature": "watched"}
_NOT_GENERAL = {
    # Machines and records, which are no part of the training method.
    *("cluster", "simulator", "processes", "federation", "record"),
    # Analyses beside the training.
    *("comparison", "diagnosis", "self_check", "study"),
    # Features of some programs, with suites of their own.
    *("adversary", "privacy"),
    # These choose the task's rows before a program sees them.
    *("task.skip", "task.validation", "task.validation_share"),
}
MEANINGS: dict[str, Callable[[Row], object]] = {}


def list_settings() -> list[str]:
    """Return the general settings of the recipe's schema, with each choice, and the further cases stated here."""
    names = [f"learning_rate={name}" for name in registry.in_recipes("learning_rate")]
    for kind in ("task", "program", "optimizer"):
        keys = registry.docstring_entries("Keys", importlib.import_module(registry.package(kind)).__doc__)
        names += [f"{kind}.{key}" for key in keys]
    for table in SETTINGS.keys() - _NOT_GENERAL:
        fields = SETTINGS[table].model_fields
        if not fields:
            names.append(table)
        for key, field in fields.items():
            if get_origin(field.annotation) is Literal:
                names += [f"{table}.{key}={value}" for value in get_args(field.annotation) if value != field.default]
            else:
                names.append(f"{table}.{key}")
    return sorted({*names, *MEANINGS} - _NOT_GENERAL)


def judge(row: Row, setting: str) -> str | None:
    """Return why a cell is refused, or None if it has the setting's meaning; anything else raises an error."""
    assert setting in MEANINGS, f"`{setting}` has no stated meaning; add it to {__name__}"
    try:
        MEANINGS[setting](row)
    except Refused as refusal:
        return str(refusal)
    return None


def means(setting: str, **arguments):
    """Return a decorator that states a setting's meaning."""

    def state(check):
        MEANINGS[setting] = partial(check, **arguments)
        return check

    return state


# Optimizers and schedules


@means("optimizer.clip_norm")
def check_clipping(row):
    row.assert_equal({"optimizer.clip_norm": CLIP_NORM}, PlainLoop(clip_norm=CLIP_NORM))


def _keeps_one_state(row: Row) -> bool:
    """Return whether an optimizer's state sees the steps of a plain loop, and not several or none for one of them."""
    return row.step_weights is None


@means("optimizer function")
@means("optimizer function, clipped", clip_norm=CLIP_NORM)
@means("optimizer function, scheduler", decay=0.5)
@means("optimizer.scheduler_interval", decay=0.5, scheduler_interval=2)
def check_optimizer_function(row, decay=1.0, **common):
    own = {"adaptive": _keeps_one_state(row), "decay": decay}
    table = {"name": f"{TASKS}:make_optimizer", "lr": LR, **own, **common}
    row.assert_equal({"optimizer": table}, PlainLoop(partial(tasks.make_optimizer, **own), **common))


@means("optimizer with state")
def check_optimizer_state(row):
    """Adam's steps hardly depend on the gradient's length or on earlier steps, so weighted rows have them, too."""
    own = {"eps": 0.1, "weight_decay": 0.5} if _keeps_one_state(row) else {"weight_decay": 0.0}
    if row.plan.by_rows:
        own["weight_decay"] = 0.0  # rows that no batch touches are not stepped
    updates = [1] * STEPS
    if row.variant.get("program.staleness"):  # the server's optimizer steps for each present worker's gradient
        remaining = row.plan.trainers - (row.setup == "leaving")
        updates = [row.plan.trainers] + [remaining] * (STEPS - 1)
        if row.step_weights is not None:
            updates = (torch.tensor(updates) / row.step_weights).tolist()  # Adam undoes the workers' weights
    loop = PlainLoop(
        lambda model, lr: (torch.optim.AdamW(model.parameters(), lr, **own), None), factor=updates.__getitem__
    )
    row.assert_equal({"optimizer": {"name": "adamw", "lr": LR, **own}}, loop)


def check_schedule(row, name):
    """A schedule gets the step, or a federation's round, and the number of workers whose batches form a step."""
    schedule = registry.find("learning_rate", name)
    example = getattr(importlib.import_module(schedule.__module__), "EXAMPLES", [{}])[0]
    example = example | {key: value for key, value in {"at": [1, 3], "steps": 3}.items() if key in example}
    if row.setup == "leaving" and "scale" in registry.settings(schedule):
        example |= {"scale": "none", "start": 0.25}  # the step in which the size changes depends on the program
    size = 1 if row.plan.takes_turns or row.plan.replicated_data or row.plan.has_clock else row.plan.trainers
    loop = PlainLoop(factor=lambda step: schedule(step, size, **example))
    row.assert_equal({"learning_rate": {"name": name, **example}}, loop)


for _name in registry.in_recipes("learning_rate"):
    means(f"learning_rate={_name}", name=_name)(check_schedule)


@means("program.epochs")
def check_epochs(row):
    """An epoch has as many samples as the data, counted with the initial workers; in a federation, in each round."""
    if "epochs" in row.accepted:
        # Twice the work at twice the speed, so that a client leaves in the same round.
        row.assert_equal({"program.epochs": 2, "cluster.seconds_per_sample": 0.5 / BATCH}, PlainLoop(repeats=2))
        return
    batches = 1 if row.plan.takes_turns or row.plan.has_clock else row.plan.trainers - row.plan.dropped_batches
    data = {"task.rows": "equal", "task.count": 3 * BATCH * row.plan.trainers // 2}
    found = row.run(data | {"program.steps": None, "program.epochs": 3})
    expected = row.run(data | {"program.steps": math.ceil(3 * data["task.count"] / (BATCH * batches))})
    assert_close(row.find_change(found), row.find_change(expected), 1e-6)
    assert any("`epochs`" in note for note in found.notes) == (row.setup == "leaving"), "no note on shorter epochs"


# Parameters and buffers


@means("task.weights")
def check_initial_weights(row):
    settings = {"task.weights": tasks.save_weights(row.kind, 1)}
    if row.only_scores:
        _check_score(row, settings)
    else:
        row.assert_equal(settings, seed=1)


def _check_score(row: Row, settings: dict) -> None:
    """An evaluation reports the accuracy of the given weights, not that of the task's own."""
    (validation,) = row.run(settings | {"task.weights": tasks.save_weights(row.kind, 1)}).result["validations"]
    x, y = tasks.make_rows(row.kind, validation["pooled"]["rows"], "distinct")
    expected = (tasks.build_model(row.kind, seed=1)(x).argmax(1) == y).float().mean()
    assert_close(torch.tensor(validation["pooled"]["measures"]["accuracy"]["value"]), expected, 1e-3)


def _use_module(row: Row, feature: str) -> dict:
    """Return the settings of a module with a feature, also for programs that train no module and must refuse it."""
    if not row.plan.trains:
        return {"task": {"name": f"{TASKS}:task", "kind": "dense", "count": 60, "rows": "distinct", "feature": feature}}
    return {"task.feature": feature, "task.kind": "dense" if row.plan.by_rows else row.kind}


@means("frozen parameters")
def check_frozen(row):
    if row.only_scores:
        _check_score(row, {"task.feature": "frozen"})
        return
    trained = row.assert_equal(_use_module(row, "frozen")).model
    assert torch.equal(next(trained.parameters()), next(tasks.build_model(row.kind).parameters()))


def _name_first_layer(row: Row) -> str:
    return "shop.0" if row.plan.by_columns else "0"


@means("unfreeze")
def check_unfreezing(row):
    first_steps = {_name_first_layer(row): 1}
    row.assert_equal({"unfreeze": first_steps}, PlainLoop(unfreeze=first_steps))


def _get_running_mean(outcome: Outcome) -> torch.Tensor:
    return next(outcome.model.buffers())


@means("buffers.name=frozen", name="frozen")
@means("buffers.name=local", name="local")
def check_unshared_buffers(row, name):
    """The common model keeps the initial statistics."""
    outcome = row.assert_equal({"task.feature": "buffers", "task.rows": "equal", "buffers.name": name})
    assert not _get_running_mean(outcome).any(), "the statistics have changed"


@means("buffers.name=first")
def check_first_buffers(row):
    """The running mean approaches that of the first worker's rows, by BatchNorm's momentum."""
    settings = {"task.feature": "buffers", "task.rows": "equal", "buffers.name": "first"}
    if row.plan.syncs_buffers_each_step and not row.redistributes:
        settings |= {"task.rows": "first differ", "partition": {"name": f"{TASKS}:in_order"}}
    found = _get_running_mean(row.run(settings))
    x, _ = row.make_rows(settings)
    assert_close(found, (1 - 0.9**STEPS) * x[0], 1e-4)


# How gradients are computed. Most of these settings must not change the result, so the passes are watched, too.


def _find_last_pass(outcome: Outcome) -> tasks.Pass:
    return [each for each in outcome.passes if each.gradient is not None][-1]


@means("training.accumulate")
def check_accumulation(row):
    outcome = row.assert_equal(_WATCHED | {"training.accumulate": 2})
    whole = len(_find_last_pass(row.run(_WATCHED)).x)
    assert abs(len(_find_last_pass(outcome).x) - whole / 2) < 1, "the batch is not divided"


@means("training.precision=tf32", name="tf32", dtype=torch.float32, rounding=0)
@means("training.precision=bfloat16", name="bfloat16", dtype=torch.bfloat16, rounding=0.03)
@means("training.precision=float16", name="float16", dtype=torch.float16, rounding=0.005)
def check_precision(row, name, dtype, rounding):
    outcome = row.assert_equal(_WATCHED | {"training.precision": name}, rounding=rounding)
    assert _find_last_pass(outcome).dtype == dtype, "the pass has another dtype"


@means("training.loss_scale")
def check_loss_scale(row):
    settings = _WATCHED | {"training.precision": "float16", "training.loss_scale": 64.0}
    scaled = _find_last_pass(row.assert_equal(settings, rounding=0.005))
    plain = _find_last_pass(row.assert_equal(_WATCHED))
    assert_close(scaled.gradient.float(), 64 * plain.gradient, 0.02)


@means("training.checkpoint_activations")
def check_recomputation(row):
    settings = _WATCHED | {"training.checkpoint_activations": ["Linear"]}
    row.assert_equal(settings)
    with patch("torch.nn.functional.linear", wraps=functional.linear) as linear:
        row.run(settings)
        repeated = linear.call_count
        linear.reset_mock()
        row.run(_WATCHED)
    assert repeated >= linear.call_count + 3 * (STEPS - 1), "the layers are not computed again"


@means("training.compile")
def check_compilation(row):
    """Steps call what `torch.compile` returns; the compiler itself takes seconds, and is replaced."""
    calls = []

    def call(model, *inputs):
        calls.append(model)
        return model(*inputs)

    with patch("torch.compile", lambda model: partial(call, model)):
        row.assert_equal({"training.compile": True})
    assert len(calls) >= STEPS - 1, "the compiled model is not called"


@means("training.objective=workers")
def check_equal_weights(row):
    """The result stays the same if the first worker has each of its rows three times."""
    objective = {"training.objective": "workers"}
    row.assert_equal(objective)
    if row.plan.ignores_shards or row.redistributes:
        return  # all workers have equally many samples
    data = {"task.rows": "first differ", "partition": {"name": f"{TASKS}:in_order"}}
    tripled = {"task.first": 3 * BATCH, "task.count": BATCH * (row.plan.trainers + 2)}
    assert_close(row.find_change(row.run(data | tripled | objective)), row.find_change(row.run(data)), 1e-4)


@means("distance_correlation")
def check_distance_correlation(row, statistic=distance_correlation, settings=()):
    """A layer gets the gradient of the loss plus the penalty; the learning rate is too small to change the model."""
    table = {"distance_correlation": {_name_first_layer(row): 5.0}} | dict(settings)
    seen = _find_last_pass(row.run(_WATCHED | table | {"task.rows": "distinct", "optimizer.lr": 1e-7}))
    model = tasks.build_model("dense")
    hidden = model[0](seen.x)
    loss = functional.cross_entropy(model[1:](hidden), tasks.label(seen.x)) + 5 * statistic(seen.x, hidden)
    assert_close(seen.gradient, torch.autograd.grad(loss, hidden)[0], 1e-3)


@means("training.nopeek_statistic=original")
def check_original_statistic(row):
    check_distance_correlation(row, biased_distance_correlation, {"training.nopeek_statistic": "original"})


# Early stopping

_DETOUR = [1.0, 1.0, -1.0, -0.5, -0.25, -0.125, 2.0, 2.0, 2.0, 2.0]
"""Factors of the learning rate with which the loss falls, rises, and then falls further."""


@means("early_stopping.metric", factors=[1.0] * STEPS, patience=5)
@means("early_stopping.patience", factors=_DETOUR, patience=2)
@means("early_stopping.mode=min", factors=_DETOUR[:6], patience=0, mode="min")
@means("early_stopping.mode=max", factors=[-each for each in _DETOUR[:6]], patience=0, mode="max")
def check_early_stopping(row, factors, patience, mode="auto"):
    """The result is the best model of the same run without early stopping, up to where the patience ends."""
    settings = {row.length_key: len(factors), "record.evaluate": 1}
    if "rule" in row.accepted:  # its messages hold the factor of [learning_rate], which can't be negative
        settings["optimizer"] = {"name": f"{TASKS}:make_wandering_optimizer", "lr": LR, "factors": factors}
    else:
        settings["learning_rate"] = {"name": f"{TASKS}:listed", "factors": factors}
    stopping = {"early_stopping": {"metric": "loss", "patience": patience, "mode": mode, "validation": 0}}
    model = row.run(settings | stopping).model
    sign = -1 if mode == "max" else 1
    best = math.inf
    since = 0
    for line in row.run(settings).metrics:
        if "test_loss" in line:
            since = 0 if sign * line["test_loss"] < best else since + 1
            best = min(best, sign * line["test_loss"])
            if since == patience > 0:
                break
    x, y = row.make_rows({})
    assert_close(functional.cross_entropy(model(x), y).detach(), torch.tensor(sign * best), 1e-5)


@means("early_stopping.validation")
def check_validation(row):
    """Held-out rows select the last model, although the test data, whose classes are wrong, would select the first."""
    data = {"task.feature": "wrong tests", "task.rows": "equal", "task.count": 2 * BATCH * row.plan.trainers}
    stopping = {"early_stopping": {"metric": "loss", "validation": 0.5}, "record.evaluate": 1}
    row.assert_equal(data | stopping)
