"""Annotations, defaults and limits of settings in words: `int`, `list of float`, a duration with its unit."""

from __future__ import annotations

import inspect
import json
import re
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

from annotated_types import Ge, Gt, Le, Lt
from docstrings import arguments, parse
from pydantic import BaseModel, BeforeValidator
from pydantic.fields import FieldInfo

REQUIRED = "required"
QUANTITIES = "#quantities"
_READ = re.compile(r"Read an? ([\w-]+): (.*)")


class Field:
    """A setting, or a key of a file.

    Args:
        name: of the key.
        hint: its annotation.
        default: in words; "" if it may be left out, or `REQUIRED`.
        text: the line on it.
    """

    def __init__(self, name: str, hint: Any, default: str, text: str) -> None:
        self.name, self.hint, self.default, self.text = name, hint, default, text


def fields_of(kind: Any) -> list[Field]:
    """Return the fields of a pydantic model, a dataclass or a typed mapping."""
    texts = arguments(kind)
    if not issubclass(kind, BaseModel):
        hints, required = get_type_hints(kind, include_extras=True), is_typeddict(kind)
        defaults = {} if required else {name: each.default for name, each in inspect.signature(kind).parameters.items()}
        return [
            Field(name, hint, "" if required else default(defaults[name]), texts.get(name, ""))
            for name, hint in hints.items()
            if required or name in defaults
        ]
    return [
        Field(
            name,
            Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation,
            default(inspect.Parameter.empty if field.is_required() else field.get_default(call_default_factory=True)),
            texts.get(name, ""),
        )
        for name, field in kind.model_fields.items()
    ]


def default(value: Any) -> str:
    """Return a default as a recipe writes it; "" for None, which means that the setting is left out."""
    if value is inspect.Parameter.empty:
        return REQUIRED
    if value is None or (isinstance(value, tuple | list) and not value):
        return ""
    if isinstance(value, float) and value in (inf, -inf):
        return f"`{value}`"
    if isinstance(value, float) and value >= 1e6 and value.is_integer():
        return f"`{value:.10g}`"
    if isinstance(value, bool | int | float | str | tuple | list):
        return f"`{json.dumps(value)}`"
    return f"`{value.__name__}`" if inspect.isfunction(value) else ""


def words(hint: Any, named: Callable[[type], str] = lambda kind: kind.__name__) -> str:
    """Return a type in words.

    Args:
        named: returns the words for a class that has fields of its own.
    """
    origin, inner = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _quantity(inner[1:]) or _limited(words(inner[0], named), inner[1:])
    if origin is Literal:
        return " | ".join(f"`{json.dumps(value)}`" for value in inner)
    if origin in (Union, types.UnionType):
        return " | ".join(dict.fromkeys(words(each, named) for each in inner if each is not type(None)))
    if origin in (list, tuple, Sequence) and (len(inner) == 1 or inner[1:] == (...,)):
        return f"list of {words(inner[0], named)}"
    if origin is tuple:
        return f"[{', '.join(words(each, named) for each in inner)}]"
    if origin in (dict, Mapping):
        return f"table of {words(inner[1], named)}"
    if inspect.isclass(hint) and (issubclass(hint, BaseModel) or is_typeddict(hint)):
        return named(hint)
    names = {bool: "bool", int: "int", float: "float", str: "str", Path: "path", Any: "any", dict: "table"}
    return names.get(hint, getattr(hint, "__name__", "any"))


def _quantity(metadata: Sequence[Any]) -> str:
    """Return a link to the units of a quantity; "" for other types."""
    for each in metadata:
        if isinstance(each, BeforeValidator) and (read := _READ.match(parse(each.func.__doc__).summary)):
            return f"[{read[1]}]({QUANTITIES})"
    return ""


def quantities(reader: types.ModuleType) -> dict[str, str]:
    """Return the quantities that a module's functions read from text, and how each is written."""
    found = [_READ.match(parse(each.__doc__).summary) for each in vars(reader).values() if inspect.isfunction(each)]
    return {read[1]: read[2] for read in found if read}


def _limited(kind: str, metadata: Sequence[Any]) -> str:
    """Return the words for a number with its limits, e.g. `0 < float ≤ 1`."""
    low = high = ""
    for each in _flat(metadata):
        if isinstance(each, Ge | Gt):
            low = f"{each.ge:.10g} ≤ " if isinstance(each, Ge) else f"{each.gt:.10g} < "
        elif isinstance(each, Le | Lt):
            high = f" ≤ {each.le:.10g}" if isinstance(each, Le) else f" < {each.lt:.10g}"
    return f"{low}{kind}{high}" if high or not low else f"{kind} {'≥' if '≤' in low else '>'} {low[:-3]}"


def _flat(metadata: Sequence[Any]) -> Iterator[Any]:
    for each in metadata:
        yield from _flat(each.metadata) if isinstance(each, FieldInfo) else [each]


def models_in(hint: Any) -> list[type]:
    """Return the classes with fields of their own that an annotation contains."""
    if inspect.isclass(hint) and not get_args(hint):
        return [hint] if issubclass(hint, BaseModel) or is_typeddict(hint) else []
    return list(dict.fromkeys(kind for each in get_args(hint) for kind in models_in(each)))
