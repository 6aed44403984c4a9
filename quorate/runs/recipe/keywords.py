"""Short forms of a recipe's tables as keywords in Python: `program="local_sgd", period=8, steps=500, lr=0.01`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import Parameter
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from quorate.core import registry
from quorate.core.errors import RecipeError

_OF_PROGRAM = {"steps": "steps", "epochs": "epochs", "rounds": "rounds", "batch": "batch", "batch_size": "batch"}
_PERIODS = ("period", "site_period")
_LENGTHS = ("steps", "epochs")


def merge_keywords(base: Mapping[str, Any], given: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the tables of a recipe, some of them replaced or changed by keywords.

    A program without its required `steps` keeps the length and the batch size of the one that it replaces.

    Args:
        base: The tables of the recipe.
        given: Tables that replace those of `base`, and short forms.
        folder: The folder of files that the recipe names.

    Raises:
        RecipeError: if a setting is given twice, or under a name that means something else.
    """
    rest = {key: _expand_short_form(key, value) for key, value in given.items() if key not in (*_OF_PROGRAM, "lr")}
    whole = {**base, **rest}
    if "batch" in given and "batch_size" in given:
        raise RecipeError("`batch` and `batch_size` are the same setting", "give one of them")
    settings = {_OF_PROGRAM[key]: value for key, value in given.items() if key in _OF_PROGRAM}
    if isinstance(program := whole.get("program"), Mapping):
        if "program" in rest:
            _refuse_twice("program", program, settings)
            program = _inherit_length_and_batch(base.get("program"), program, folder)
        if settings.keys() & _LENGTHS:
            program = {key: value for key, value in program.items() if key not in _LENGTHS}
        whole["program"] = {**program, **settings}
        _require_complete(whole["program"], given, folder)
    if "lr" in given:
        if not isinstance(optimizer := whole.get("optimizer"), Mapping):
            raise RecipeError("`lr` needs an optimizer", f'optimizer="sgd", lr={given["lr"]}')
        _refuse_twice("optimizer", optimizer if "optimizer" in rest else {}, {"lr": given["lr"]})
        whole["optimizer"] = {**optimizer, "lr": given["lr"]}
    return whole


def expand_keys(values: Mapping[str, Sequence[Any]]) -> dict[str, Sequence[Any]]:
    """Return a sweep's values with short keys expanded to full recipe keys: `lr` becomes `optimizer.lr`.

    Raises:
        RecipeError: if two keys name one setting.
    """
    keys = {"lr": "optimizer.lr"} | {key: f"program.{name}" for key, name in _OF_PROGRAM.items()}
    keys |= {key: f"{key}.tau" for key in _PERIODS if all(isinstance(each, int) for each in values.get(key, ()))}
    expanded = {keys.get(key, key): each for key, each in values.items()}
    if len(expanded) < len(values):
        raise RecipeError(f"two of {', '.join(values)} are the same setting", "give one of them")
    return expanded


def _expand_short_form(key: str, value: Any) -> Any:
    """Convert a period given as a number, or a settings object, to a table; return other values unchanged."""
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", exclude_unset=True)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return value
    if key == "learning_rate":
        raise RecipeError("`learning_rate` is a schedule, whose factors multiply the optimizer's rate", f"lr={value}")
    return {"name": "every", "tau": value} if key in _PERIODS else value


def _require_complete(program: Mapping[str, Any], given: Mapping[str, Any], folder: Path) -> None:
    """Reject a `period` that the program does not take, or a missing `rounds`, with a hint in Python syntax."""
    has_period = isinstance(given.get("period"), int)
    if not (has_period or "program" in given) or not (accepted := list_program_settings(program, folder)):
        return
    name = program["name"]
    if has_period and "period" not in accepted:
        raise RecipeError(f"program `{name}` has no period", f'program="local_sgd", period={given["period"]}')
    if "rounds" in accepted and accepted["rounds"].default is Parameter.empty and "rounds" not in program:
        raise RecipeError(f"program `{name}` needs a number of rounds", f'program="{name}", rounds=50')


def _refuse_twice(kind: str, table: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
    """Reject a setting that is given both as a keyword and in its table."""
    for key in settings:
        if key in table or (key in _LENGTHS and table.keys() & _LENGTHS):
            raise RecipeError(f"`{key}` is given as a keyword, but `{kind}=` sets it already", "give one of them")


def list_program_settings(program: Any, folder: Path) -> Mapping[str, Parameter]:
    """Return the settings of the program that a table names; {} if the value is not a table with a name."""
    is_named = isinstance(program, Mapping) and "name" in program
    return registry.settings(registry.find("program", program["name"], folder)) if is_named else {}


def _inherit_length_and_batch(old: Any, new: Mapping[str, Any], folder: Path) -> Mapping[str, Any]:
    """Return a new program table with the old one's steps or epochs and batch size.

    They are inherited only if the new table needs a length and has none.
    """
    accepted = list_program_settings(new, folder)
    needs_length = "steps" in accepted and accepted["steps"].default is Parameter.empty and not new.keys() & _LENGTHS
    if not needs_length or not isinstance(old, Mapping):
        return new
    kept = (*_LENGTHS, *(["batch"] if "batch" in accepted else []))
    return {**{key: old[key] for key in kept if key in old}, **new}
