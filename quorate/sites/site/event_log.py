"""The lines of `quorate federation log`: a site's events, with the requests of its trainings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from quorate.sites.disclosure.requests.true_values import TITLE
from quorate.sites.home.request import format_approval, read_request
from quorate.sites.home.site import Site, Training
from quorate.sites.site.request_text import format_request


def select_events(site: Site, last: int, only_problems: bool) -> list[dict[str, Any]]:
    """Return the `last` events (0: all), and the latest one of each training that waits for a decision.

    A training's request is attached to that event, or else to the event of its offer.
    """
    trainings = {each.id: each for each in site.trainings()}
    events = [each for each in site.events() if each["problem"] or not only_problems]
    latest = {each["training"]: place for place, each in enumerate(events)}
    selected = []
    for place, event in enumerate(events):
        is_shown = not last or place >= len(events) - last
        line = event | {"training": ""}
        training = trainings.get(event["training"])
        if training is not None:
            line["training"] = training.name
            has_request = is_shown and event["text"] == "offered"
            if training.is_waiting:
                has_request = place == latest[training.id]
            if has_request:
                line |= _describe_training(site, training)
        if is_shown or "request" in line:
            selected.append(line)
    return selected


def _describe_training(site: Site, training: Training) -> dict[str, Any]:
    """Return the keys that an event gets about its training."""
    found: dict[str, Any] = {"id": training.id, "request": read_request(site, training), "readers": training.readers}
    if training.is_waiting:
        found["notes"] = [each for each in (training.details, training.warning) if each]
        found["approve"] = format_approval(site, training)
    return found


def format_events(site: Site, events: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the lines of the events of `select_events`; they still have to be escaped."""
    shown = dict[str, set[str]]()
    for event in events:
        texts = shown.setdefault(event["training"], set())
        texts.add(event["text"])
        yield from _format_event(site, event, texts)


def _format_event(site: Site, event: Mapping[str, Any], shown: set[str]) -> Iterator[str]:
    """Yield the lines of an event, without warnings that the `shown` texts of its training's events already have."""
    mark = "!" if event["problem"] else " "
    text = ": ".join(filter(None, (event["training"], event["text"])))
    yield f"{event['time'][:19].replace('T', ' ')} {mark} {text}"
    notes = [note for note in event.get("notes", ()) if not any(note in each for each in shown)]
    if "request" in event:
        request = dict(event["request"])
        if TITLE in request and any(request[TITLE] in each for each in (*shown, *notes)):
            del request[TITLE]
        for line in format_request(site, event["id"], request, event["readers"]):
            yield f"    {line}"
    for note in notes:
        yield f"    Note: {note}"
    if "approve" in event:
        yield f"    To approve: {event['approve']}"
