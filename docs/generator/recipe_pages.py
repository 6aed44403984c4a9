"""The pages on recipes: every table with its keys, and every part that a table can name."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, get_type_hints

import docstrings
import pages
from annotations import QUANTITIES, Field, default, fields_of, models_in, quantities, words

from quorate.core import cluster, registry, tiers
from quorate.exchange.codecs import Codec
from quorate.runs.recipe import cluster_file, recipe, schema
from quorate.tasks.disclosure.tables.plan import AnalysisPlan

FOLDER = "recipes"
_SHARED = "Shared settings"
_GIVEN = {"availability": ("folder",)}
"""Arguments of parts that no recipe sets, besides those that the registry knows."""
_MINIMAL = {"program": {"name": "synchronous_sgd", "steps": 1}, "optimizer": {"name": "sgd"}}


def written() -> dict[str, str]:
    """Return the pages by their paths in the reference."""
    return {f"{FOLDER}.md": _overview()} | {f"{FOLDER}/{kind}.md": _kind_page(kind) for kind in _own_pages()}


@cache
def _own_pages() -> dict[str, str]:
    """Return the kinds of parts that have a page, by package; kinds with the same parts share one."""
    packages = dict[str, str]()
    for kind in registry.KINDS:
        packages.setdefault(registry.package(kind), kind)
    return {kind: package for package, kind in packages.items()}


def _page_of(kind: str) -> str:
    return next(name for name, package in _own_pages().items() if package == registry.package(kind))


def _overview() -> str:
    smallest = recipe.resolve(_MINIMAL, "smallest", Path())
    about = docstrings.arguments(recipe.Recipe)
    outside = [(f"`{key}`", f"`{getattr(smallest, key)}`", _linked(about[key])) for key in ("seed", "workers")]
    parts = [
        (f"[`{_written(kind)}`]({FOLDER}/{_page_of(kind)}.md)", _default_part(kind), _linked(_role(kind)))
        for kind in schema.PARTS
        if kind in registry.KINDS
    ]
    unnamed = {kind: _annotated(kind) for kind in schema.PARTS if kind not in registry.KINDS}
    settings = [_settings(name, model) for name, model in {**unnamed, **recipe.SETTINGS, "plan": AnalysisPlan}.items()]
    units = [(name, pages.text(how)) for name, how in quantities(cluster).items()]
    introduction = docstrings.of(recipe)
    return pages.page(
        "Recipes",
        pages.text(introduction.summary),
        pages.paragraphs(introduction.paragraphs),
        "## Keys outside tables",
        pages.table(["key", "default", "meaning"], outside),
        "## Tables that name a part",
        pages.table(["table", "default", "parts"], parts),
        "## Tables of settings",
        *settings,
        "## Cluster files",
        pages.text(docstrings.of(cluster_file).summary),
        _settings("[tier]", tiers.Tier),
        "## Quantities",
        pages.table(["quantity", "written as"], units),
    )


def _annotated(kind: str) -> Any:
    """Return the class by which programs annotate a table that names no part."""
    module, _, name = schema._ANNOTATIONS[kind].partition(":")
    return getattr(import_module(module), name)


def _written(kind: str) -> str:
    return f"[[{kind}]]" if kind in schema.OF_LISTS else f"[{kind}]"


def _default_part(kind: str) -> str:
    chosen = schema.DEFAULTS.get(kind)
    return f"`{chosen['name']}`" if chosen else ""


@cache
def _role(kind: str) -> str:
    """Return the line on a table: its package's, or that of a program's argument if several tables have its parts."""
    if kind != _page_of(kind):
        for name in registry.in_recipes("program"):
            program = registry.find("program", name)
            argument = next((each for each, its in schema.component_arguments(program).items() if its == kind), None)
            found = {each.name: each.text for each in registry.describe_settings(program)}.get(argument or "")
            if found:
                return found
    return docstrings.of(import_module(registry.package(kind))).summary


def _settings(name: str, model: Any) -> str:
    """Return the section on a table that names no part, and those on the tables in it."""
    about, fields = docstrings.of(model), [each for each in fields_of(model) if each.name != "extra_data"]
    inner = [(each.name, kind, each.hint) for each in fields for kind in models_in(each.hint)]
    known = {each.name for each in fields}
    blocks = [
        f"### [{name}]",
        pages.text(about.summary),
        pages.paragraphs(about.paragraphs),
        _table(fields),
    ]
    for key, kind, hint in inner:
        listed = "tuple" in str(hint) or "list" in str(hint)
        heading = f"[[{name}.{key}]]" if listed else f"{name}.{key}"
        own = [each for each in fields_of(kind) if each.text or each.name not in known]
        rest = [f"`{each.name}`" for each in fields_of(kind) if not each.text and each.name in known]
        same = f"Also {', '.join(rest)}, as in {_linked(f'[{name}]')}." if rest else ""
        blocks += [f"#### {heading}", pages.text(docstrings.of(kind).summary), _table(own), same]
    return "\n\n".join(block for block in blocks if block)


def _table(fields: list[Field]) -> str:
    rows = [
        (f"`{each.name}`", words(each.hint, lambda kind: "table"), each.default, _linked(each.text)) for each in fields
    ]
    return pages.table(["key", "type", "default", "meaning"], rows)


def _linked(text: str, to: str = "") -> str:
    """Return the text on a setting: None is a key that is left out, and tables are links.

    Args:
        to: the path of the overview's folder.
    """
    text = re.sub(r"\bNone: ", "if left out: ", text).replace("True: ", "true: ").replace("False: ", "false: ")

    def link(match: re.Match[str]) -> str:
        name = match[1]
        if name in registry.KINDS:
            return f"[`{match[0]}`]({to}{FOLDER}/{_page_of(name)}.md)"
        if name in recipe.SETTINGS or name in schema.PARTS:
            return f"[`{match[0]}`]({f'{to}{FOLDER}.md' if to else ''}#{name})"
        return match[0]

    return re.sub(r"(?<!`)\[+(\w+)\]+(?![`(])", link, pages.text(text))


def _kind_page(kind: str) -> str:
    package = docstrings.of(import_module(registry.package(kind)))
    parts = {name: _fields(kind, name) for name in registry.in_recipes(kind)}
    shared = _shared(parts)
    tables = [each for each in registry.KINDS if each in schema.PARTS and _page_of(each) == kind]
    where = (
        " or ".join(f"`{_written(each)}`" for each in tables) or f"`{kind}` of [`[privacy]`](../{FOLDER}.md#privacy)"
    )
    common = [(f"`{name}`", "", "", _linked(text, "../")) for name, text in package.entries("Keys").items()]
    rows = [(f"`{each.name}`", _type(each), "", _linked(each.text, "../")) for each in shared.values()]
    sections = [_part(kind, name, fields, shared) for name, fields in parts.items()]
    return pages.page(
        f"[{kind}]",
        pages.text(package.summary),
        f"Parts that {where} can name: {', '.join(f'[`{name}`](#{pages.anchor(name)})' for name in parts)}.",
        pages.table(["key of every part", "type", "default", "meaning"], common),
        f"## {_SHARED}" if rows else "",
        pages.table(["key", "type", "default", "meaning"], rows),
        *sections,
    )


def _fields(kind: str, name: str) -> list[Field]:
    """Return the settings of a part; tables that a program uses have their name as the hint."""
    part = registry.find(kind, name)
    tables = schema.component_arguments(part) if kind == "program" else {}
    accepted = inspect.signature(part).parameters
    hints = get_type_hints(registry._annotation_owner(part), include_extras=True)
    inherited = docstrings.arguments(part)
    return [
        Field(
            each.name,
            tables.get(each.name, hints.get(each.name, Any)),
            default(accepted[each.name].default),
            each.text or inherited.get(each.name, ""),
        )
        for each in registry.describe_settings(part)
        if each.name not in _GIVEN.get(kind, ())
    ]


def _shared(parts: dict[str, list[Field]]) -> dict[str, Field]:
    """Return the settings that several parts have, by name: of several meanings, the most frequent one."""
    every = [each for fields in parts.values() for each in fields if each.text and not isinstance(each.hint, str)]
    counts = Counter((each.name, words(each.hint), each.text) for each in every)
    found = dict[str, Field]()
    for (name, kind, text), count in counts.most_common():
        if count > 1 and name not in found:
            found[name] = next(each for each in every if (each.name, words(each.hint), each.text) == (name, kind, text))
    return found


def _part(kind: str, name: str, fields: list[Field], shared: dict[str, Field]) -> str:
    used = [each.hint for each in fields if isinstance(each.hint, str)]
    settings = [each for each in fields if not isinstance(each.hint, str)]
    common = [each for each in settings if each.name in shared and each.text == shared[each.name].text]
    rows = [
        (f"`{each.name}`", _type(each), each.default, _linked(each.text, "../"))
        for each in settings
        if each not in common
    ]
    values = [f"`{each.name}` ({each.default})" if each.default else f"`{each.name}`" for each in common]
    about = docstrings.of(import_module(f"{registry.package(kind)}.{name}"))
    blocks = [
        f"## {name}",
        _linked(registry.names(kind)[name], "../"),
        *(pages.text(" ".join(each.split())) for each in about.paragraphs if each.startswith("Source")),
        _bound(kind, name),
        f"Uses the tables {', '.join(_linked(f'[{each}]', '../') for each in used)}." if used else "",
        pages.table(["key", "type", "default", "meaning"], rows),
        f"[{_SHARED}](#{pages.anchor(_SHARED)}): {', '.join(values)}." if values else "",
    ]
    return "\n\n".join(block for block in blocks if block)


def _bound(kind: str, name: str) -> str:
    """Return the line on the largest error of a codec; "" for other parts."""
    if kind != "codec":
        return ""
    about = docstrings.parse(registry.find(kind, name).bound.__doc__)
    text = " ".join([re.sub(r"^Return (the error bound:? )?", "", about.summary), *about.paragraphs])
    return pages.text(f"Bound of the error ||x - C(x)||^2 / ||x||^2: {' '.join(text.split())}")


def _type(field: Field) -> str:
    shown = "the next `[[codec]]`" if field.hint is Codec else words(field.hint)
    return shown.replace(QUANTITIES, f"../{FOLDER}.md{QUANTITIES}")
