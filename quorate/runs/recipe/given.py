"""Builds recipes from Python arguments: a name, a path, a mapping, or a task with its tables as keywords.

Components can be given as objects, too: `algorithm=FedProx(mu=0.1)`, `aggregator=partial(trimmed_mean, f=2)`. An object
that can't be imported from a module gets a name such as `quorate.runs.recipe.given:task_NUMBER` in the recipe. It lives
as long as the Python process, which passes it to the workers that it starts; the run folder keeps everything but its
code.
"""

from __future__ import annotations

import inspect
import json
import re
import secrets
import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import fields, is_dataclass, replace
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.core.user_modules import forget_changed
from quorate.runs.recipe import handover
from quorate.runs.recipe.builders import load_task
from quorate.runs.recipe.keywords import list_program_settings, merge_keywords
from quorate.runs.recipe.recipe import Recipe, parse_tables, read_text, resolve
from quorate.runs.recipe.schema import OF_LISTS, component_arguments
from quorate.tasks import Task
from quorate.tasks.models.module_copies import ModuleCopies, detach_model

Described = str | Path | Mapping[str, Any] | Task | Callable[[], Task] | nn.Module | Callable[[], nn.Module]
"""Anything that can be run: a recipe's name, path or tables; a task or its factory; with data, a model or its
factory.
"""

OF_A_MODEL = ("train_data", "test_data", "loss", "metrics")
"""The keywords that turn a model into a task."""

_OF_A_TASK: dict[str, Any] = {
    "program": {"name": "synchronous_sgd", "steps": 300, "batch": 32},
    "optimizer": {"name": "adam"},
}
"""The default recipe for a task that is given without one."""
_OF_OWN_TRAINING: dict[str, Any] = {"program": {"name": "federated", "rounds": 10}}
"""The default recipe for a task that brings its own training code."""

_GIVEN: dict[str, Any] = {}
_OF_MODULES: set[str] = set()
"""The names of the tasks whose model is a given module with its weights."""
_NUMBERS = count(10**11 + secrets.randbelow(8 * 10**11))
"""Numbers for object names; they start at random, so that a stored run's name never finds a later process's object."""


class Source(NamedTuple):
    """A recipe as it was written, without defaults.

    Args:
        folder: the folder of the files that the recipe names.
    """

    tables: Mapping[str, Any]
    name: str
    folder: Path

    @property
    def has_fixed_weights(self) -> bool:
        """Whether the recipe trains a given module instance, so that all seeds start from the same weights."""
        task = self.tables.get("task")
        return isinstance(task, Mapping) and task.get("name") in _OF_MODULES


def build_recipe(what: Described, tables: Mapping[str, Any], log: Callable[[str], None] | None = None) -> Recipe:
    """Build a validated recipe, overriding some tables; see `build_recipe_source`.

    The recipe is built from a name, path, mapping, task or model.
    """
    return resolve(*build_recipe_source(what, tables, log))


def build_recipe_source(
    what: Described, tables: Mapping[str, Any], log: Callable[[str], None] | None = None, varied: Collection[str] = ()
) -> Source:
    """Return the unvalidated recipe tables for a name, path, mapping, task or model, with some tables overridden.

    Args:
        tables: The overriding tables and their short forms; for a model, also the keywords `OF_A_MODEL`.
        log: A callback that receives the settings that were guessed for a model.
        varied: The keys of the settings that an experiment varies; their defaults are not reported.

    Raises:
        QuorateError: if it can't be run, or a model's data can't be used.
    """
    forget_changed()
    of_model = {key: tables[key] for key in OF_A_MODEL if tables.get(key) is not None}
    given = {key: component_to_table(key, table) for key, table in tables.items() if key not in OF_A_MODEL}
    _require_runnable(what, of_model)
    if isinstance(what, str | Path):
        path, text = read_text(Path(what))
        folder = path.resolve().parent
        return Source(merge_keywords(parse_tables(text, path.stem), given, folder), path.stem, folder)
    if isinstance(what, Mapping):
        whole = merge_keywords(json.loads(json.dumps(what, default=str)), given, Path.cwd())
        return Source(whole, "recipe", Path.cwd())
    if of_model:
        return _source_of_model(what, of_model, given, log or (lambda text: None), varied)
    defaults = _OF_OWN_TRAINING if isinstance(what, Task) and what.trains_itself else _OF_A_TASK
    whole = _merge_defaults(defaults, given) | {"task": {"name": register_task(cast("Task", what))}}
    return Source(whole, getattr(what, "__name__", "task") if inspect.isfunction(what) else "task", Path.cwd())


def _require_runnable(what: Any, of_model: Mapping[str, Any]) -> None:
    """Reject a model without data, data without a model, and an object that is not a recipe, task or model."""
    is_model = isinstance(what, nn.Module) or (isinstance(what, type) and issubclass(what, nn.Module))
    if isinstance(what, str | Path | Mapping | Task):
        if of_model:
            key = next(iter(of_model))
            raise RecipeError(
                f"`{key}` can only be given with a model; a recipe or a task has its own",
                "quorate.run(model, train_data); the number of workers is simulate=4 or workers=4",
            )
    elif not callable(what):
        raise RecipeError(
            f"a `{type(what).__name__}` is not a recipe, task or model",
            "quorate.run(model, train_data), or quorate.compare(model, other_model, train_data=train_data)",
        )
    elif (is_model or of_model) and "train_data" not in of_model:
        raise RecipeError("a model needs training data", "give train_data=(x, y), or a Dataset or a DataLoader")


def _source_of_model(
    model: Any,
    of_model: Mapping[str, Any],
    given: Mapping[str, Any],
    log: Callable[[str], None],
    varied: Collection[str],
) -> Source:
    """Build the recipe tables for a bare model and its data, and log the guesses and defaults that are used."""
    from quorate.runs.recipe.module_task import make_task, read_batch_size

    whole = _merge_defaults(_OF_A_TASK, given)
    program = given.get("program")
    chosen = {*given, *(program if isinstance(program, Mapping) else ())}
    accepted, batch = list_program_settings(whole["program"], Path.cwd()), read_batch_size(of_model["train_data"])
    uses_batch_size = batch is not None and "batch" in accepted and not chosen & {"batch", "batch_size"}
    if uses_batch_size:
        whole["program"] = {**whole["program"], "batch": batch}
    task = make_task(model, **of_model, uses_batch_size=uses_batch_size)
    defaults = ['program="synchronous_sgd"'] * ("program" not in given)
    defaults += ["steps=300"] * ("steps" in accepted and "steps" in whole["program"] and "steps" not in chosen)
    defaults += ["batch=32"] * (whole["program"].get("batch") == 32 and not (batch or chosen & {"batch", "batch_size"}))
    defaults += ['optimizer="adam"', *["lr=0.001"] * ("lr" not in given)] * ("optimizer" in whole.keys() - given)
    defaults += ["simulate=8"] * ("workers" not in given)
    replaced = {key.removesuffix(".name").rpartition(".")[2] for key in varied}
    replaced |= {short for key, short in (("epochs", "steps"), ("workers", "simulate")) if key in replaced}
    defaults = [each for each in defaults if each.partition("=")[0] not in replaced]
    for note in (*task.notes, *([f"defaults: {', '.join(defaults)}"] if defaults else [])):
        log(note)
    name = type(model).__name__ if isinstance(model, nn.Module) else getattr(model, "__name__", "")
    return Source(whole | {"task": {"name": register_task(task)}}, name if name.isidentifier() else "model", Path.cwd())


def _merge_defaults(defaults: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default tables with the given keywords, without the default optimizer if the program takes none."""
    whole = merge_keywords(defaults, given, Path.cwd())
    name = whole["program"].get("name") if isinstance(whole["program"], Mapping) else None
    if name is not None and "optimizer" not in given and whole.get("optimizer") == defaults.get("optimizer"):
        program = registry.find("program", name, Path.cwd())
        if "optimizer" not in (*registry.settings(program), *component_arguments(program).values()):
            whole.pop("optimizer", None)
    return whole


def register_task(task: Task | Callable[[], Task]) -> str:
    """Return the name by which a recipe can find a task or task factory, registering it if it can't be imported."""
    if inspect.isfunction(task) and (name := _importable_name(task)):
        return name
    if isinstance(task, Task) and (model := detach_model(task.model)) is not task.model:
        task = replace(task, model=model)
    name = _register_object("task", (lambda: task) if isinstance(task, Task) else task)
    copies = task.model if isinstance(task, Task) else None
    if isinstance(copies, ModuleCopies) and not any(map(is_lazy, copies.module.parameters())):
        _OF_MODULES.add(name)
    return name


def _importable_name(part: Any) -> str:
    """Return `module:name` for a function or class that can be imported; otherwise ""."""
    if part.__module__ == "__main__" or "<" in part.__qualname__:
        return ""
    module, name = sys.modules.get(part.__module__) or import_module(part.__module__), str(part.__qualname__)
    return f"{part.__module__}:{name}" if vars(module).get(name) is part else ""


def _register_object(kind: str, part: Any) -> str:
    """Store an object in this module under a new name, and return that name for use in a recipe."""
    name = f"{kind}_{next(_NUMBERS)}"
    _GIVEN[name] = part
    return f"{__name__}:{name}"


def component_to_table(kind: str, part: Any) -> Any:
    """Convert a component, given as a name, table, function, class or instance, to its recipe table.

    Args:
        kind: the table's name; `codec` and others are lists of tables.

    Raises:
        RecipeError: if a recipe can't hold one of its settings.
    """
    if kind not in registry.KINDS or part is None or isinstance(part, Mapping | bool | int | float):
        return part
    if kind in OF_LISTS:
        several = part if isinstance(part, list | tuple) else [part]
        return [table for each in several for table in _component_tables(kind, each)]
    return part if isinstance(part, list | tuple) else _component_tables(kind, part)[0]


def _component_tables(kind: str, part: Any) -> list[Any]:
    """Return a component's recipe table, followed by the tables of the codecs that it wraps."""
    if isinstance(part, str | Mapping):
        return [{"name": part} if isinstance(part, str) else part]
    inner, settings = list[Any](), dict[str, Any]()
    if isinstance(part, partial):
        part, settings = part.func, part.keywords
    elif is_dataclass(part) and not isinstance(part, type):
        settings = {each.name: getattr(part, each.name) for each in fields(part) if each.init}
        part = type(part)
    assert part is not None
    if isinstance(part, torch.optim.Optimizer):
        raise RecipeError(
            f"`{kind}` is an instance, which belongs to your model, but each worker optimizes a copy of the model",
            f"{kind}=lambda params: {_spell_optimizer(part)}",
        )
    if not callable(part):
        raise RecipeError(f"[{kind}] is a `{type(part).__name__}`, which is not a valid {kind}", f'{kind}="NAME"')
    for name in [name for name, value in settings.items() if kind in OF_LISTS and _is_codec(value)]:
        held = settings.pop(name)
        inner += [
            table for each in (held if isinstance(held, tuple) else (held,)) for table in _component_tables(kind, each)
        ]
    for name, value in settings.items():
        if callable(value):
            raise RecipeError(f"[{kind}] `{name}` is an object, which a recipe can't hold", "a number or a name")
    name = _component_name(kind, part)
    own = {"name": name, **{name: value for name, value in settings.items() if value is not None}}
    return inner if name in registry.UNNAMED else [own, *inner]


def _spell_optimizer(optimizer: torch.optim.Optimizer) -> str:
    """Return the source code of a call that builds an optimizer with the settings of this one's first group."""
    kind, group = type(optimizer), optimizer.param_groups[0]
    defaults = {name: each.default for name, each in inspect.signature(kind).parameters.items() if name != "params"}
    changed = [f"{name}={group[name]!r}" for name in defaults if name in group and group[name] != defaults[name]]
    package = "torch.optim." if kind in vars(torch.optim).values() else ""
    return f"{package}{kind.__name__}({', '.join(['params', *changed])})"


def _is_codec(value: Any) -> bool:
    """Return whether a value has an `encode` attribute, or is a non-empty tuple of such values."""
    return hasattr(value, "encode") or (isinstance(value, tuple) and bool(value) and all(map(_is_codec, value)))


def _component_name(kind: str, part: Any) -> str:
    """Return a component's name for a recipe: its short name if built in, otherwise `module:name`."""
    if kind == "optimizer" and part in vars(torch.optim).values():
        return str(part.__name__).lower()
    module, _, name = str(part.__module__).rpartition(".")
    if module == registry.package(kind) and registry.load_component(module, name) is part:
        return name
    return _importable_name(part) or _register_object(kind, part)


def load_task_once(recipe: Recipe, data: Path | None) -> Recipe:
    """Return the recipe with its task already built, if the task comes from a function given in this process.

    Workers then receive the task itself. If each called the function, random data or splits would differ between them.
    """
    if not recipe.tables["task"]["name"].startswith(__name__):
        return recipe
    task = load_task(recipe.tables["task"], recipe.tables["program"], recipe.folder, data)
    name = register_task(task) if isinstance(task, Task) else _register_object("task", lambda: task)
    return replace(recipe, tables={**recipe.tables, "task": {"name": name}})


def pack_objects(recipe: Recipe) -> bytes | None:
    """Serialize the in-memory objects that a recipe names, for its workers; None if it names none.

    Raises:
        RecipeError: if one of them can't be copied to another process.
    """
    names = re.findall(rf"{re.escape(__name__)}:(\w+)", recipe.to_toml())
    return handover.pack({name: __getattr__(name) for name in names}) if names else None


def __getattr__(name: str) -> Any:
    """Return a registered in-memory object by name, from this process or from the launcher that started it."""
    if name in _GIVEN:
        return _GIVEN[name]
    kind, _, number = name.rpartition("_")
    if kind in registry.KINDS and number.isdigit():
        if name in handover.receive():
            return handover.receive()[name]
        where = handover.WRITE_FILE if kind == "task" else f"put the {kind} into a function or class of a module"
        raise RecipeError(
            f"this run's {kind} was an object in the memory of the program that started it",
            'in that program, use run.model or run.export("model.pt2"); elsewhere,'
            f" model.load_state_dict(quorate.load(FOLDER).parameters). For runs that any program can load, {where}",
        )
    raise AttributeError(f"module `{__name__}` has no attribute `{name}`")
