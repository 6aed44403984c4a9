"""Gives a target two classes where the recipe says that it is an event, but the rows have more or fewer."""

from __future__ import annotations

from quorate.tasks.columns.encoding import Feature, format_value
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


def warn_of_event(schema: Schema, is_named: bool) -> list[str]:
    """Return a study's warning if classes were merged, or if nothing but the alphabet has chosen the event."""
    if schema.event is None:
        return []
    name = schema.target.name
    event, other = (schema.target.categories[each] for each in (schema.event, 1 - schema.event))
    if len(schema._classes) > 2:
        effect = "" if schema.time is None else ", so competing events are censored"
        return [f"`{name}` has more than two classes: `{other}` counts as no event{effect}."]
    if is_named or event[:1].isdigit() or _event_name_score(event.casefold()) != _event_name_score(other.casefold()):
        return []
    setting = "the `event` in [task]" if schema._planned is None else "it with `events` in [plan]"
    return [
        f"The event is taken to be `{name}` = `{event}`, by alphabetical order. If it is `{other}`, the estimates are"
        f" wrong. Name {setting}."
    ]
