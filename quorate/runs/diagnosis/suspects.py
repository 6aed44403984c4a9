"""Suspects: possible causes of a bad result, each with a change of the recipe or task that an experiment tries.

A suspect is listed only if the run has the setting that it changes, so no hint recommends what the run already does.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core import registry
from quorate.core.normalizer import unwrap_loss
from quorate.core.torch_internals import AnyConvolution, AnyDropout
from quorate.runs.diagnosis.tested import Tested
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task
from quorate.training.optimizer import Optimizer, optimizer_class
from quorate.training.training import Training

ENOUGH = {"steps": 500, "rounds": 40}  # length with which a short training is compared
_USUAL_SCALE = (0.05, 10.0)  # standard deviations of inputs and targets
_NO_SUSPECTS = frozenset(("name", "steps", "rounds", "batch", "cohort", "buffer", "barrier", "servers", "held_out"))
_NAMES = {"clip_norm": "gradient_clipping", "epochs": "local_epochs", "concurrency": "staleness"}
_CODECS = ("codec", "downlink", "site_codec")
_USUAL_RATES = {False: (0.99e-4, 3.01), True: (0.99e-5, 0.301)}  # by whether the optimizer is adaptive


@dataclass(frozen=True)
class Change:
    """One change to a training run, which an experiment tries.

    Args:
        text: The change as the user would make it.
        recipe: The changed recipe; None if it is unchanged.
        task: A function that changes the task.
        model: A function that changes a new model in place.
        outputs: A function that converts the model's outputs back to the units of the test data.
    """

    text: str
    recipe: Recipe | None = None
    task: Callable[[Task], Task] = lambda task: task
    model: Callable[[nn.Module], Any] = lambda model: None
    outputs: Callable[[Any], Any] = lambda outputs: outputs


@dataclass(frozen=True)
class Suspect:
    """A possible cause of a bad result, with the changes that would fix it.

    Args:
        name: The value of `cause` in `run.json`.
        cause: The cause in words, which follow a colon.
        changes: Changes of increasing size; a larger one is tried unless the last one did harm or was enough.
        is_general: Whether the change also helps many runs that have a different fault, as more steps do.
    """

    name: str
    cause: str
    changes: Sequence[Change]
    is_general: bool = False


def list_suspects(recipe: Recipe, training: Training) -> list[Suspect]:
    """List all possible causes of a bad result that apply to a recipe and its task."""
    found = [*_suspect_progress(recipe), *_suspect_settings(recipe), *_suspect_parts(recipe, training.size)]
    return [*found, *_suspect_privacy(recipe), *_suspect_data(training), *_suspect_model(training)]


def set_value(recipe: Recipe, table: str, key: str, value: Any) -> Change:
    """Return a `Change` that sets one key of a recipe table; None resets the key to its default."""
    shown = f"{float(f'{value:.3g}'):g}" if isinstance(value, float) else str(value).lower()
    text = f"no `{key}` in [{table}]" if value is None else f"{key} = {shown} in [{table}]"
    if table == "privacy":
        return Change(text, replace(recipe, privacy=recipe.privacy.model_copy(update={key: value})))
    changed = {name: each for name, each in (recipe.tables[table] | {key: value}).items() if each is not None}
    return Change(text, replace(recipe, tables={**recipe.tables, table: changed}))


def _set_table(recipe: Recipe, table: str, part: str | None) -> Change:
    """Return a `Change` that replaces a recipe table with the component named `part`; None removes the table."""
    tables = {name: each for name, each in recipe.tables.items() if name != table}
    if table == "codec":  # the other sparse collectives need one
        tables["sparse_collective"] = {"name": "gather"}
    if part is not None:
        return Change(f'name = "{part}" in [{table}]', replace(recipe, tables=tables | {table: {"name": part}}))
    if isinstance(recipe.tables[table], list):
        return Change(f"no [[{table}]]", replace(recipe, tables=tables | {table: []}))
    return Change(f"no [{table}]", replace(recipe, tables=tables))


def _read_defaults(recipe: Recipe, table: str) -> dict[str, Any]:
    """Return the default settings of the component that a recipe table names."""
    name = recipe.tables[table]["name"]
    if table != "optimizer":
        settings: Mapping[str, Any] = registry.settings(registry.find(table, name, recipe.folder))
        return {key: each.default for key, each in settings.items() if each.default is not each.empty}
    settings = inspect.signature(optimizer_class(name) or torch.optim.SGD).parameters
    return {"clip_norm": None} | {key: each.default for key, each in settings.items() if each.default is not each.empty}


def _suspect_progress(recipe: Recipe) -> Iterator[Suspect]:
    """Yield suspects for the learning rate, the number of steps or rounds, and the batch size."""
    program, optimizer = recipe.tables["program"], recipe.tables.get("optimizer")
    if optimizer is not None:
        lr = optimizer.get("lr", _read_defaults(recipe, "optimizer").get("lr", 0.0))
        lowest, highest = _USUAL_RATES[Optimizer(optimizer["name"]).adaptive]
        larger = [lr * 10**power for power in range(1, 9) if power == 1 or lr * 10**power <= highest]
        smaller = [lr / 10**power for power in range(1, 9) if power == 1 or lr / 10**power >= lowest]
        larger, smaller = (larger, smaller) if lr else ([highest / 30], [])
        for word, rates in (("small", larger), ("large", smaller)):
            changes = [set_value(recipe, "optimizer", "lr", each) for each in rates]
            yield Suspect("learning_rate", f"the learning rate is too {word}", changes, True)
    key = "rounds" if "rounds" in program else "steps"
    enough = ENOUGH[key]
    if length := program.get(key):
        longer, schedule = max(3 * length, min(enough, 200 * length)), recipe.tables.get("learning_rate")
        stretched = recipe
        if isinstance(schedule, Mapping) and schedule["name"] == "cosine" and schedule["steps"] >= length:
            stretched = set_value(recipe, "learning_rate", "steps", max(longer, schedule["steps"])).recipe or recipe
        change = set_value(stretched, "program", key, longer)
        if stretched is not recipe:
            change = replace(change, text=f"{change.text}, and a cosine decay that lasts as long")
        yield Suspect("few_steps", f"the run is too short ({key} = {length})", [change], True)
        if length >= enough // 4:
            shorter = [set_value(recipe, "program", key, max(1, length // 10))]
            yield Suspect("many_steps", "the model gets worse as training continues", shorter, True)
    if isinstance(program.get("batch"), int) and program["batch"] < 8:
        yield Suspect("batch_size", "the batch is too small", [set_value(recipe, "program", "batch", 32)], True)


def _suspect_settings(recipe: Recipe) -> Iterator[Suspect]:
    """Yield a suspect for each non-default numeric setting of the optimizers, the algorithm and the program."""
    for table in ("optimizer", "outer_optimizer", "algorithm", "program"):
        defaults = _read_defaults(recipe, table) if table in recipe.tables else {}
        for key, default in defaults.items():
            value = recipe.tables[table].get(key, default)
            value = tuple(value) if isinstance(value, list) else value
            default = None if key == "concurrency" else default  # which is compared with `buffer` instead
            if key in _NO_SUSPECTS or value == default or not isinstance(value, int | float | tuple):
                continue
            if table == "optimizer" and (
                key in ("lr", "nesterov") or (key == "momentum" and recipe.tables[table][key] <= 0.95)
            ):
                continue  # an ordinary momentum acts like a factor of the learning rate
            usual = {"momentum": 0.9}.get(key) if table == "optimizer" else default
            if key == "concurrency" and (usual := recipe.tables[table]["buffer"]) >= value:
                continue
            name = _NAMES.get(key, key) if table in ("optimizer", "program") else f"{table}_{key}"
            cause = f"{key} = {str(recipe.tables[table][key]).lower()} in [{table}] harms the training"
            yield Suspect(name, cause, [set_value(recipe, table, key, usual)])


def _suspect_parts(recipe: Recipe, size: int) -> Iterator[Suspect]:
    """Yield a suspect for each recipe component that differs from plain synchronous training."""
    for table, plain, name, cause in (
        ("learning_rate", "constant", "schedule", "the learning-rate schedule {} harms the training"),
        ("partition", "iid", "skewed_partition", "the workers' data differ too much (partition {})"),
        ("topology", "complete", "topology", "the topology {} mixes the workers' models too slowly"),
        ("aggregator", "mean", "aggregator", "the aggregator {} discards too much information from the updates"),
        ("pre_aggregator", None, "aggregator", "the pre-aggregator {} discards too much information from the updates"),
        ("attack", None, "malicious_workers", "the attack {} of malicious workers succeeds"),
        ("availability", None, "absent_clients", "clients are absent too often (availability {})"),
        *((each, None, "compression", "compression by {} loses too much") for each in _CODECS),
    ):
        given = recipe.tables.get(table) or []
        parts = [each["name"] for each in (given if isinstance(given, list) else [given])]
        if parts not in ([], [plain]) and (size > 1 or table not in ("partition", "topology")):
            named = " and ".join(f"`{each}`" for each in parts)
            yield Suspect(name, cause.format(named), [_set_table(recipe, table, plain)])
    for table in ("period", "site_period"):
        if (tau := recipe.tables.get(table, {}).get("tau", 1)) > 1:
            shorter = [set_value(recipe, table, "tau", max(1, tau // 20))]
            yield Suspect("period", f"the workers synchronise too rarely (tau = {tau})", shorter)


def _suspect_privacy(recipe: Recipe) -> Iterator[Suspect]:
    """Yield suspects for the noise and clipping of differential privacy, and for secure aggregation's quantisation."""
    privacy = recipe.privacy
    for prefix in ("", "example_"):
        noise, norm = getattr(privacy, f"{prefix}noise_multiplier"), getattr(privacy, f"{prefix}clip_norm")
        if noise:
            is_needed = recipe.tables.get("selection", {}).get("name") == "poisson"  # which is refused without noise
            change = set_value(recipe, "privacy", f"{prefix}noise_multiplier", 1e-4 if is_needed else 0.0)
            change = replace(change, text=f"{change.text} (which gives up the privacy)")
            yield Suspect("privacy_noise", "the noise of differential privacy is too strong", [change])
        if norm:
            larger = [set_value(recipe, "privacy", f"{prefix}clip_norm", norm * each) for each in (10, 100, 1e3, 1e4)]
            yield Suspect("privacy_clipping", f"`{prefix}clip_norm` in [privacy] is too small", larger)
    for key in ("bits", "value_range") if privacy.secure_aggregation else ():
        if getattr(privacy, key) != (default := type(privacy).model_fields[key].default):
            cause = f"the quantisation of secure aggregation loses too much ({key} = {getattr(privacy, key):g})"
            yield Suspect("quantization", cause, [set_value(recipe, "privacy", key, default)])


def find_scale(values: Any) -> tuple[Tensor, Tensor] | None:
    """Return the mean and standard deviation, per column or over whole images; None if the scale is already usual."""
    if not isinstance(values, Tensor) or not values.is_floating_point() or len(values) < 2:
        return None
    deviation, mean = torch.std_mean(values[:10_000], dim=0 if values.dim() == 2 else None)
    if _USUAL_SCALE[0] <= deviation.max() <= _USUAL_SCALE[1] and mean.abs().max() <= _USUAL_SCALE[1]:
        return None
    return mean, deviation.masked_fill(deviation == 0, 1)


def _suspect_data(training: Training) -> Iterator[Suspect]:
    """Yield suspects for unscaled inputs, unscaled targets, and the task's weight decay."""
    task = training.task
    if task.l2:
        change = Change("l2 = 0 in the task", task=lambda task: replace(task, l2=0.0))
        yield Suspect("weight_decay", f"the task's weight decay is too strong (l2 = {task.l2:g})", [change])
    if (of_x := find_scale(Tested.from_training_data(training).x)) is not None:
        mean, deviation = (each.cpu() for each in of_x)

        def scale(model: nn.Module) -> None:
            """Register a forward pre-hook that standardises the model's first input."""
            model.register_forward_pre_hook(lambda _, inputs: ((inputs[0] - mean) / deviation, *inputs[1:]))

        change = Change("inputs scaled to mean 0 and standard deviation 1", model=scale)
        yield Suspect("unscaled_inputs", "the inputs are not scaled", [change])
    if task.train.in_memory and (of_y := find_scale(task.train.y)) is not None:
        change = Change(
            "targets scaled to mean 0 and standard deviation 1",
            task=lambda task: replace(task, train=replace(task.train, y=(task.train.y - of_y[0]) / of_y[1])),
            outputs=lambda outputs: outputs * of_y[1] + of_y[0],
        )
        yield Suspect("unscaled_targets", "the targets are not scaled", [change])


def _suspect_model(training: Training) -> Iterator[Suspect]:
    """Yield suspects for frozen layers, strong dropout, unusual initial weights, and a softmax before a logit loss."""
    task, model = training.task, training.gradient.objective.model
    training.gradient.adopt(training.initial()[:])
    if not (task.pretrained or task.weights or task.base_model):
        if task.unfreeze or not all(each.requires_grad for each in model.parameters()):
            change = Change(
                "all layers trained", None, lambda task: replace(task, unfreeze={}), nn.Module.requires_grad_
            )
            yield Suspect("frozen_layers", "frozen layers keep the model from learning", [change])
        if any(map(_has_unusual_weights, model.modules())):
            change = Change("PyTorch's default initialisation", model=_reset_weights)
            yield Suspect("initialization", "the initial weights are badly scaled", [change])
    if any(isinstance(each, AnyDropout) and each.p > 0.5 for each in model.modules()):
        yield Suspect("dropout", "the dropout is too strong", [Change("dropout of 0.1", model=_lower_dropout)])
    loss, _ = unwrap_loss(task.loss) or (None, None)
    name, last = list(model.named_modules())[-1]
    takes_logits = loss in (functional.cross_entropy, functional.binary_cross_entropy_with_logits)
    if takes_logits and name and isinstance(last, nn.Softmax | nn.Sigmoid):
        text = f"no {type(last).__name__} as the last layer"
        change = Change(text, model=lambda model: model.set_submodule(name, nn.Identity()))
        yield Suspect("output_activation", "the model returns probabilities, but the loss takes logits", [change])


def _has_unusual_weights(layer: nn.Module) -> bool:
    """Return whether the weights of a layer are constant, or far from the scale of the usual initialisations."""
    if not isinstance(layer, nn.Linear | AnyConvolution) or layer.weight.numel() < 8:
        return False
    weight = layer.weight.detach()
    usual = 0.1 < float(weight.std()) * weight[0].numel() ** 0.5 < 3
    return not usual or (layer.bias is not None and float(layer.bias.detach().abs().mean()) > 1)


def _reset_weights(model: nn.Module) -> None:
    """Reinitialise the layers that have unusual weights with PyTorch's defaults."""
    for layer in filter(_has_unusual_weights, model.modules()):
        layer.reset_parameters()  # type: ignore[operator]


def _lower_dropout(model: nn.Module) -> None:
    """Cap the probability of all dropout layers at 0.1."""
    for layer in model.modules():
        if isinstance(layer, AnyDropout):
            layer.p = min(layer.p, 0.1)
