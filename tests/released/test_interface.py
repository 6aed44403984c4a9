"""What releases promised to callers still holds: arguments, members of classes, options and keys of recipes."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from quorate.core.moved import MEMBERS
from tests.released import inventory

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("v*/members.txt"))
HOW = "see `Old names keep working` in CONTRIBUTING.md"

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name),
]


def is_renamed(called: Callable[..., Any], argument: str) -> bool:
    """Return whether a function without this argument still accepts it by a decorator, which then warns.

    Without such a decorator, Python refuses the call before the function begins.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("error", DeprecationWarning)
        try:
            getattr(called, "__func__", called)(**{argument: None})
        except DeprecationWarning:
            return True
        except TypeError:
            return False
    return False


def broken(called: Any, released: str) -> Iterator[str]:
    """Yield what is wrong with calls of a function as the release described it, e.g. `size,out=,*,data=`."""
    today = {each.name: each for each in inventory.parameters(called)}
    in_order = [name for name, each in today.items() if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    takes_any = any(each.kind is each.VAR_KEYWORD for each in today.values())
    takes_more = any(each.kind is each.VAR_POSITIONAL for each in today.values())
    renamed, by_position = 0, True
    for position, word in enumerate(released.split(",")):
        name = word.strip("*=")
        by_position &= not word.startswith("*")
        if name and name not in today:
            if not takes_any and not is_renamed(called, name):
                yield f"has no argument `{name}` any more"
            renamed += 1
        elif by_position and name and in_order[position : position + 1] != [name]:
            if takes_more and position >= len(in_order):  # `*args` receives it
                continue
            yield f"no longer takes `{name}` as argument {position + 1}"
    starred = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
    required = {name for name, each in today.items() if each.default is each.empty and each.kind not in starred}
    added = required - {word for word in released.split(",") if not word.endswith("=")}
    if len(added) > renamed:
        yield f"needs {', '.join(f'`{name}`' for name in sorted(added))}, which callers don't give: add a default"


def problems(line: str) -> Iterator[str]:
    """Yield what is wrong with a function or class, and the members of the latter."""
    (path, _, own), *members = [word.removesuffix(")").partition("(") for word in line.split()]
    module, _, name = path.rpartition(".")
    found = getattr(import_module(module), name, None)
    if found is None:
        yield f"`{path}` is gone"
        return
    yield from (f"`{path}` {problem}" for problem in broken(found, own))
    for member, is_method, given in members:
        if not hasattr(found, member) and member not in getattr(found, "__dataclass_fields__", ()):
            yield f"`{path}.{member}` is gone"
        elif is_method:
            renamed = MEMBERS.get(found.__module__.removeprefix("quorate."), {}).get(found.__name__, {})
            method = inspect.getattr_static(found, renamed.get(member, member))
            yield from (f"`{path}.{member}` {problem}" for problem in broken(method, given))


def lost(file: Path, today: Iterable[str]) -> Iterator[str]:
    """Yield what the lines `NAME: WORDS` of the release's list have, and today's have not."""
    accepted = {name: words.split() for name, _, words in (line.partition(":") for line in today)}
    for line in file.read_text().splitlines():
        name, _, words = line.partition(":")
        if name not in accepted:
            yield f"`{name}` is gone"
        yield from (
            f"`{name}` has no `{word}` any more" for word in words.split() if word not in accepted.get(name, words)
        )


def require_nothing(lines: Iterable[str], hint: str) -> None:
    found = list(lines)
    assert not found, "\n".join(["programs and files of this release break:", *found, f"hint: {hint}"])


def test_functions_and_classes_accept_the_calls_of_a_release(release):
    released = (release / "members.txt").read_text().splitlines()
    require_nothing((each for line in released for each in problems(line)), HOW)


@pytest.mark.integration
def test_commands_have_the_arguments_and_options_of_a_release(release):
    hint = "keep it as a hidden option: `typer.Option(hidden=True)`; `=` marks those that take a value"
    require_nothing(lost(release / "commands.txt", inventory.commands()), hint)


@pytest.mark.integration
def test_recipes_accept_the_tables_parts_and_keys_of_a_release(release):
    require_nothing(lost(release / "recipe_keys.txt", inventory.recipe_keys()), HOW)
