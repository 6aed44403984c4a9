"""What a release promises: its public names, the signatures that users call, its commands and the keys of its recipes.

    PYTHONPATH=CHECKOUT_OF_THE_RELEASE python tests/released/inventory.py tests/released/vN_M

writes the lists of a release. Tests compare them with what the same functions find today.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, get_args

import typer
from pydantic import BaseModel

import quorate

ROOT = Path(quorate.__file__).parent.parent
SCRIPTS = {
    "quorate.engines": "NullRecorder Recorder",
    "quorate.programs": "Plan planned",
    "quorate.runs.elastic_coordinator": "Options coordinate",
    "quorate.runs.federation.client": "join run_client",
    "quorate.runs.federation.server": "run_server serve",
    "quorate.runs.process_worker": "local torchrun work",
    "quorate.runs.recipe.recipe": "Recipe load parse resolve",
    "quorate.runs.report.page": "write_report",
    "quorate.runs.report.run_record": "load",
    "quorate.runs.run": "configured elastic load_recipe processes resume simulate start",
    "quorate.runs.run_folder": "create finish locked read recipe_of result_of write_result",
}
"""What scripts import that do more than `docs/reference/python.md` describes."""


def modules() -> dict[str, Path]:
    """Return the files of all modules of which no part of the path begins with an underscore."""
    paths = {path.relative_to(ROOT).with_suffix(""): path for path in ROOT.glob("quorate/**/*.py")}
    named = {".".join(short.parts).removesuffix(".__init__"): path for short, path in paths.items()}
    return {name: named[name] for name in sorted(named) if "._" not in name}


def names(body: Iterable[ast.stmt]) -> Iterator[str]:
    """Yield the public names that a module's statements define, or import for its users (`import x as x`)."""
    for each in body:
        found = list[str | None]()
        if isinstance(each, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found = [each.name]
        elif isinstance(each, ast.Assign | ast.AnnAssign) and not _is_type_variable(each.value):
            targets = each.targets if isinstance(each, ast.Assign) else [each.target]
            found = [one.id for target in targets for one in ast.walk(target) if isinstance(one, ast.Name)]
        elif isinstance(each, ast.ImportFrom):
            found = [alias.asname for alias in each.names if alias.asname == alias.name]
        elif isinstance(each, ast.If) and ast.unparse(each.test) == "__name__ == '__main__'":
            continue
        elif isinstance(each, ast.If | ast.Try):
            yield from names(each.body)
        yield from (name for name in found if name and not name.startswith("_"))


def _is_type_variable(value: ast.expr | None) -> bool:
    return isinstance(value, ast.Call) and ast.unparse(value.func) in ("TypeVar", "ParamSpec")


def members() -> Iterator[str]:
    """Yield what users call, with the names of arguments; `=` follows those that have a default."""
    page = (ROOT / "docs" / "reference" / "python.md").read_text()
    used = {f"{module}.{name}" for module, names in SCRIPTS.items() for name in names.split()}
    for path in sorted({*re.findall(r"^### (\S+)", page, flags=re.M), *used}):
        module, _, name = path.rpartition(".")
        try:
            found = getattr(import_module(module), name)
        except quorate.core.errors.RunError:  # it needs a package that is not installed
            continue
        words = [path + arguments(found)]
        if inspect.isclass(found):
            fields = getattr(found, "__dataclass_fields__", {})
            public = {each for each in (*dir(found), *fields) if not each.startswith("_") and is_own(found, each)}
            words += [each + arguments(inspect.getattr_static(found, each, None)) for each in sorted(public)]
        yield " ".join(words)


def is_own(owner: type, member: str) -> bool:
    """Return whether a member is defined in this package, not in torch or Python."""
    own = [each for each in owner.__mro__ if each.__module__.startswith("quorate")]
    return any(member in (*vars(each), *getattr(each, "__annotations__", ())) for each in own)


def parameters(called: Any) -> list[inspect.Parameter]:
    """Return the parameters of a function, or of a class's constructor, without `self`; [] for what can't be called."""
    called = getattr(called, "__func__", called)  # of a class method
    if not callable(called) or getattr(called, "_is_protocol", False):
        return []
    if isinstance(called, type) and issubclass(called, Warning):  # written in C
        return []
    return [each for each in inspect.signature(called).parameters.values() if each.name not in ("self", "cls")]


def arguments(called: Any) -> str:
    """Return the arguments of a function or constructor as text, e.g. `(size,out=,*,data=)`."""
    words = list[str]()
    for each in parameters(called):
        if each.kind is each.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        words.append(f"{stars}{each.name}{'' if each.default is each.empty else '='}")
    return f"({','.join(words)})" if callable(getattr(called, "__func__", called)) else ""


def commands() -> Iterator[str]:
    """Yield each visible command with its arguments and options; `=` follows those that take a value."""
    from quorate.cli.commands import application

    yield from _commands(typer.main.get_command(application()), "quorate")


def _commands(command: Any, path: str) -> Iterator[str]:
    if isinstance(command, typer.core.TyperGroup):
        for name, each in sorted(command.commands.items()):
            is_alias = any(other.help == each.help and not other.hidden for other in command.commands.values())
            if not each.hidden or is_alias:
                yield from _commands(each, f"{path} {name}")
        return
    options = [each for each in command.params if isinstance(each, typer.core.TyperOption)]
    words = [f"ARGUMENT_{number + 1}" for number in range(len(command.params) - len(options))]
    for each in options:
        words += [option + "=" * (not each.is_flag) for option in sorted([*each.opts, *each.secondary_opts])]
    yield _line(path, words)


def _line(name: str, words: Iterable[str]) -> str:
    return " ".join([f"{name}:", *words])


def recipe_keys() -> Iterator[str]:
    """Yield each table of settings and each ready part with the keys that it accepts."""
    from quorate.core import registry
    from quorate.core.settings import OLD_TABLES
    from quorate.runs.recipe.recipe import SETTINGS
    from quorate.runs.recipe.schema import PARTS

    yield _line("recipe", ["seed", "workers", *PARTS])
    for table, model in SETTINGS.items():
        for name in (table, OLD_TABLES.get(table)):
            yield from [_line(f"[{name}]", _keys(model))] if name else []
    for kind in {registry.package(kind): kind for kind in reversed(registry.KINDS)}.values():
        for name in registry.in_recipes(kind):
            part = registry.find(kind, name)
            keys = {each.name for each in registry.describe_settings(part)} | registry.common_keys(kind, part).keys()
            yield _line(f"{kind} {name}", sorted(keys))


def _keys(model: type[BaseModel], before: str = "") -> Iterator[str]:
    for name, field in model.model_fields.items():
        yield from (f"{before}{each}" for each in getattr(field.validation_alias, "choices", [name]))
        for inner in _models(field.annotation):
            yield from _keys(inner, f"{before}{name}.")


def _models(hint: Any) -> Iterator[type[BaseModel]]:
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        yield hint
    for each in get_args(hint):
        yield from _models(each)


def lists() -> Mapping[str, Iterator[str]]:
    """Return the lists of a release by their files."""
    found = {name: sorted(set(names(ast.parse(path.read_text()).body))) for name, path in modules().items()}
    return {
        "names.txt": (" ".join([module, *its]) for module, its in found.items()),
        "members.txt": members(),
        "commands.txt": commands(),
        "recipe_keys.txt": recipe_keys(),
    }


if __name__ == "__main__":
    for file, lines in lists().items():
        Path(sys.argv[1], file).write_text("\n".join(lines) + "\n")
