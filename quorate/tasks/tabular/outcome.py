"""The classes of a table's target: which one is the event, and how much each one weighs in the loss."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence

import polars as pl

from quorate.core.errors import RecipeError
from quorate.tasks.columns.encoding import Feature, format_value, lookup_indices
from quorate.tasks.data_gate.column_settings import toml_key

_ABSENT = re.compile(
    r"0|-|n|f|false|nein|nee|nie|n\u00e3o|\u043d\u0435\u0442|none|neg|negativ|negative|absent|healthy|gesund|benign"
    r"|normal|controls?|alive|living|survived|survivor|censored|ok|good|ham|legit|legitimate|(no|not|non|without)(\W.*)?"
    r"|(no|not|non)_.*|unchecked"
)
_PRESENT = re.compile(
    r"1|\+|y|yes|true|ja|j|oui|s[i\u00ed]|sim|tak|\u0434\u0430|pos|positiv|positive|present|event|cases?|sick|ill"
    r"|diseased?|malignant|abnormal|dead|death|died|deceased|relapsed?|failed|failure|fraud|spam|default|churn(ed)?"
)


def find_event(target: Feature, event: str | int | bool | None, _section: str = "task") -> tuple[int | None, list[str]]:
    """Return the index of the class that is the event, and a note if it was guessed; None unless there are two classes.

    The guess depends on the names alone, so that a server without data and all sites make the same one.

    Raises:
        RecipeError: If the target has no such class, or not exactly two.
    """
    if event is not None:
        require_two_classes(target, "event", _section)
        return _find_class(target, format_value(event), "event"), []
    if len(target.categories) != 2:
        return None, []
    first, second = (_event_name_score(each.casefold()) for each in target.categories)
    is_numbered = all(re.fullmatch(r"-?[\d.]+", each) for each in target.categories)
    index = int(is_numbered or second >= first)
    other = json.dumps(target.categories[1 - index], ensure_ascii=False)
    setting = f"event = {other}"
    if _section == "plan":
        setting = f"events = {{{toml_key(target.name)} = {other}}}"
    return index, [
        f"the event is `{target.name}` = `{target.categories[index]}`; if not, write {setting} in [{_section}]"
    ]


def _event_name_score(name: str) -> int:
    """Return 1 for a name that usually means an event, -1 for one that means its absence, and 0 for others."""
    return bool(_PRESENT.fullmatch(name)) - bool(_ABSENT.fullmatch(name))


def require_two_classes(target: Feature, setting: str, _section: str = "task") -> None:
    """Raise unless the target has exactly two classes, as the named setting requires.

    Raises:
        RecipeError: If the target is not binary.
    """
    if len(target.categories) != 2:
        found = f"has {len(target.categories)}" if target.categories else "holds numbers"
        raise RecipeError(
            f"`{setting}` is for a target with two classes, but `{target.name}` {found}",
            f"leave it out; or name the event, and list all classes below [{_section}.categories] if they are numbers",
        )


def _find_class(target: Feature, name: str, setting: str) -> int:
    """Return the index of the named class; raise `RecipeError` if the target has no such class."""
    place = lookup_indices(pl.Series([name]), {each: place for place, each in enumerate(target.categories)}, -1)[0]
    if place < 0:
        known = ", ".join(f"`{each}`" for each in target.categories[:10])
        raise RecipeError(
            f"`{setting}` names `{name}`, which is not a class of `{target.name}`", f"its classes: {known}"
        )
    return int(place)


def balance_classes(target: Feature, counts: Sequence[float]) -> dict[str, float]:
    """Return balanced class weights by name: rows / (classes * rows of the class), as in scikit-learn."""
    rows = [max(1.0, float(each)) for each in counts]
    return {name: sum(rows) / (len(rows) * each) for name, each in zip(target.categories, rows, strict=True)}


def list_class_weights(target: Feature, weights: Mapping[str, float]) -> tuple[list[float], str]:
    """Return the weight of each class, which is 1 if it is not named, and a note on their effect.

    Raises:
        RecipeError: If the target holds numbers or lacks a class, or a weight is not positive.
    """
    if not target.categories:
        raise RecipeError(f"`class_weights` is for classes, but `{target.name}` holds numbers", "leave it out")
    found = [1.0] * len(target.categories)
    for name, weight in weights.items():
        if not (math.isfinite(weight) and 1e-12 < weight < 1e12):
            raise RecipeError(
                f"a class weight must be positive; got {weight} for `{name}`", "class_weights = {yes = 5}"
            )
        found[_find_class(target, name, "class_weights")] = weight
    shown = ", ".join(
        f"`{name}` {weight:.3g}" for name, weight in list(zip(target.categories, found, strict=True))[:10]
    )
    return found, (
        f"class weights: {shown}. They multiply the odds of each class by about its weight, so the probabilities are"
        " no longer risks; to keep them, set `threshold` instead"
    )


def describe_class_weights(weights: object) -> tuple[str, ...]:
    """Return a note for those who read a model's probabilities, given the recipe's `class_weights`."""
    if not weights or (isinstance(weights, Mapping) and set(weights.values()) == {1}):
        return ()
    return (
        "the model was trained with `class_weights`, so its probabilities are no risks: they are too high for classes"
        " with large weights",
    )
