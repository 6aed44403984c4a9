"""The page on commands: arguments and options, as `quorate COMMAND --help` explains them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any, get_type_hints

import docstrings
import pages
import typer
from annotations import words
from typer.models import ArgumentInfo, OptionInfo

from quorate.cli import commands
from quorate.cli.declarations import GROUPS, declared_commands
from quorate.cli.help import list_examples


def written() -> dict[str, str]:
    """Return the page by its path in the reference."""
    module = docstrings.of(commands)
    lines, sections = list[tuple[str, str, str]](), list[str]()
    for group in GROUPS:
        names = [name for name, each in declared_commands().items() if each.group == group]
        found = [each for name in names for each in _commands(commands.application(name), "quorate")]
        titles = [f"**[{group}](#{pages.anchor(group)})**"] + [""] * (len(found) - 1)
        lines += [
            (title, f"[`{name}`](#{pages.anchor(name)})", pages.text(docstrings.of(command).summary))
            for title, (name, command) in zip(titles, found, strict=True)
        ]
        sections += [f"## {group}", *(_section(name, command) for name, command in found)]
    return {
        "commands.md": pages.page(
            "Commands",
            pages.paragraphs(module.paragraphs),
            "What `--json` prints is described in [files](files.md#results).",
            pages.table(["to", "command", "does"], lines),
            *sections,
        )
    }


def _commands(app: typer.Typer, before: str) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the visible commands with their whole names, in the order of the help."""
    panels = [each.rich_help_panel for each in app.registered_commands]
    for each in sorted(app.registered_commands, key=lambda each: panels.index(each.rich_help_panel)):
        if not each.hidden and each.callback is not None:
            yield f"{before} {each.name or each.callback.__name__.replace('_', '-')}", each.callback
    for group in app.registered_groups:
        if group.typer_instance is not None and not group.hidden:
            yield from _commands(group.typer_instance, f"{before} {group.name}")


def _section(name: str, command: Callable[..., Any]) -> str:
    hints, about = get_type_hints(command, include_extras=True), docstrings.of(command)
    arguments, options, usage = list[list[str]](), list[list[str]](), [name]
    for key, parameter in inspect.signature(command).parameters.items():
        info = next(each for each in hints[key].__metadata__ if isinstance(each, ArgumentInfo | OptionInfo))
        if info.hidden:
            continue
        kind, value = hints[key].__origin__, _value(info, parameter.default)
        if isinstance(info, ArgumentInfo):
            word = info.metavar or key.upper()
            required = _is_required(parameter.default)
            usage.append(word if required else f"[{word}]")
            usage[-1] += "..." if "list" in str(kind) else ""
            arguments.append([f"`{word}`", value, pages.text(info.help or "")])
        else:
            options.append([_option(key, info, kind), value, pages.text(info.help or "")])
    usage += ["[OPTIONS]"] if options else []
    return "\n\n".join(
        block
        for block in [
            f"### {name}",
            pages.text(about.summary),
            pages.paragraphs(about.paragraphs),
            pages.code(" ".join(usage), "sh"),
            pages.table(["argument", "default", "meaning"], arguments),
            pages.table(["option", "default", "meaning"], options),
            "For example:",
            pages.code("\n".join(list_examples(name.removeprefix("quorate "))), "sh"),
        ]
        if block
    )


def _option(key: str, info: OptionInfo, kind: Any) -> str:
    """Return an option as it is typed, e.g. `--workers N`."""
    given = [info.default, *(info.param_decls or [])]  # in annotations, the first name is where the default was
    names = [each for each in given if isinstance(each, str)] or [f"--{key.replace('_', '-')}"]
    if kind is bool:
        return ", ".join(f"`{name}`" for name in names if name.startswith("-"))
    value = info.metavar or _words(kind)
    return ", ".join(f"`{name} {value}`" for name in names if name.startswith("-"))


def _words(kind: Any) -> str:
    if inspect.isclass(kind) and issubclass(kind, Enum):
        return "|".join(str(each.value) for each in kind)
    return {"int": "INTEGER", "float": "NUMBER", "path": "PATH"}.get(words(kind).removeprefix("list of "), "TEXT")


def _is_required(default: Any) -> bool:
    return default is inspect.Parameter.empty or default is ...  # typer accepts both


def _value(info: ArgumentInfo | OptionInfo, default: Any) -> str:
    """Return an option's default."""
    if _is_required(default):
        return "required"
    variable = f"`${info.envvar}`" if info.envvar else ""
    if isinstance(info.show_default, str):
        return f"`{info.show_default}`"
    if default is None or default is False or default == "":
        return variable
    if isinstance(default, Enum | Path):
        default = default.value if isinstance(default, Enum) else default.as_posix()
    return "on" if default is True else f"`{default}`"
