"""Gives a target two classes where the recipe says that it is an event, but the rows have more or fewer."""

from __future__ import annotations

import json

from quorate.core.errors import RecipeError
from quorate.tasks.columns.encoding import Feature, format_value
from quorate.tasks.data_gate.column_settings import toml_key
from quorate.tasks.records import Schema
from quorate.tasks.tabular.outcome import _event_name_score, _find_class


def merge_other_classes(target: Feature, event: str | int | bool | None) -> Feature:
    """Return the target with all classes but the event counted as one."""
    if event is None or len(target.categories) <= 2:
        return target
    name = target.categories[_find_class(target, format_value(event), "event")]
    others = tuple(each for each in target.categories if each != name)
    return target.model_copy(update={"categories": (" or ".join(others), name), "merged": others})


def name_censoring(only: str, event: str | int | bool | None) -> str | None:
    """Return a second class for a time-to-event target whose only class is the event; None if it is not."""
    if event is None:
        is_event = _event_name_score(only.casefold()) > 0
    else:
        is_event = format_value(event).casefold() == only.casefold()
    if not is_event:
        return None
    return "0" if only == "1" else f"not {only}"


def describe_event(schema: Schema, is_named: bool) -> list[str]:
    """Return a study's note if classes were merged, or if nothing but the alphabet has chosen the event."""
    if schema.event is None:
        return []
    name = schema.target.name
    event, other = (schema.target.categories[each] for each in (schema.event, 1 - schema.event))
    if len(schema._classes) > 2:
        effect = "" if schema.time is None else ", so competing events are censored"
        return [f"`{name}` has more than two classes: `{other}` counts as no event{effect}."]
    if is_named or not _is_alphabetical(schema):
        return []
    return [f"The event is `{name}` = `{event}`, by alphabetical order. For `{other}`, write {_advise(schema, other)}."]


def require_known_event(schema: Schema, is_named: bool) -> None:
    """Raise `RecipeError` if only the alphabet tells events from censorings; the other choice is not just a sign."""
    if schema.time is None or is_named or not _is_alphabetical(schema):
        return
    first, second = schema.target.categories
    raise RecipeError(
        f"`{schema.target.name}` has the values `{first}` and `{second}`, and nothing says which one is the event",
        f"name it as {_advise(schema, first)}, or {_advise(schema, second)}",
    )


def _is_alphabetical(schema: Schema) -> bool:
    if schema.event is None or schema.target.categories[schema.event][:1].isdigit():
        return False
    return len({_event_name_score(each.casefold()) for each in schema.target.categories}) == 1


def _advise(schema: Schema, event: str) -> str:
    value = json.dumps(event, ensure_ascii=False)
    if schema._planned is None:
        return f"event = {value} in [task]"
    return f"events = {{{toml_key(schema.target.name)} = {value}}} in [plan]"
