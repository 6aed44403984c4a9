"""A request as text for a site's operator: who asks, what is computed, what leaves, the work, and then the settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from quorate.core.files import parse_toml, quote_path
from quorate.sites.disclosure.requests.true_values import TITLE
from quorate.sites.home.promise import PROMISE
from quorate.sites.home.request import _format_value
from quorate.sites.home.site import Site

_CONTENTS = "What may leave"
_PROTECTION = (PROMISE, "Can expose a person", TITLE, "People are counted")
_SETTINGS = ("Also in [", "Other settings", "Not listed", "Settled encoding", "min_cell that applies")
"""The beginnings of the titles that are shown last."""
_ACTIONS = {
    "federated": "help to train a model",
    "fed_buff": "help to train a model",
    "regression": "help to fit a regression",
    "evaluation": "score a finished model",
}


def announce_request(site: Site, id: str) -> str:
    """Return a line for the terminal of `attend`: who asks for what, and the command that shows the request."""
    question = _describe_question(site, _read_program(site, id))
    return f"{question} To read what would leave this site: quorate federation log {quote_path(site.home)}"


def format_request(site: Site, id: str, request: Mapping[str, str], readers: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines of a request, with each of its entries under one heading.

    Args:
        id: The id of the training.
        request: The request's texts by title.
        readers: What each party can read, by party.
    """
    computed: list[str] = []
    leaving: list[str] = []
    protection: list[str] = []
    settings: list[str] = []
    for title, text in request.items():
        if title == _CONTENTS:
            section = leaving
        elif title in _PROTECTION:
            section = protection
        elif title.startswith(_SETTINGS):
            section = settings
        else:
            section = computed
        section.append(f"{title}: {text}")
    leaving += [f"Readable by {who}: {what}" for who, what in readers.items()]
    program = _read_program(site, id)
    sections = {
        "What is computed, and on which data": computed,
        "What leaves this site, and who can read it": leaving + protection,
        "How much work it is": _describe_work(program),
        "Settings": settings,
    }
    yield _describe_question(site, program)
    for heading, lines in sections.items():
        if lines:
            yield f"{heading}:"
            yield from (f"  {line}" for line in lines)


def _read_program(site: Site, id: str) -> Mapping[str, Any]:
    """Return the table [program] of a training's recipe, which need not be valid; {} if it can't be read."""
    try:
        program = parse_toml(site.recipe(id).read_text(encoding="utf-8")).get("program")
    except (OSError, ValueError):
        return {}
    return program if isinstance(program, Mapping) else {}


def _describe_question(site: Site, program: Mapping[str, Any]) -> str:
    federation = site.setup.federation
    server = f"The server of the federation {_format_value(federation)}" if federation else "The server"
    action = _ACTIONS.get(str(program.get("name")), "run a recipe")
    return f"{server} asks this site to {action} on its data."


def _describe_work(program: Mapping[str, Any]) -> list[str]:
    """Return sentences on the work that a [program] asks for. A time can't be given, since no data are read yet."""
    name = program.get("name")
    if name == "evaluation":
        return ["This site applies the model to its data, and trains nothing."]
    if name == "regression" and isinstance(program.get("max_rounds"), int):
        return [
            f"Each fit takes up to {program['max_rounds']} iterations, in each of which this site computes sums over"
            " its rows. A cross-validation needs a further fit for each fold."
        ]
    if name not in ("federated", "fed_buff") or not isinstance(program.get("rounds"), int):
        return []
    each_time = "trains on its data"
    if isinstance(program.get("epochs"), int):
        each_time += " for 1 epoch" if program["epochs"] == 1 else f" for {program['epochs']} epochs"
    return [
        f"Rounds: {program['rounds']}. Each time that the server selects this site, the site {each_time}."
        " Baselines and folds, if the recipe has any, need further training."
    ]
