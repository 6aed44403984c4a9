"""The page on Python: what `quorate` offers to scripts, notebooks and parts of your own, with signatures."""

from __future__ import annotations

import ast

import pages
from defaults import format_default, is_argument, unwrap_field
from docstrings import Docstring
from sources import Definition, exported, find, statements, tree

SECTIONS: dict[str, list[str]] = {
    "quorate": [],
    "quorate.integrations.lightning": ["QuorateStrategy"],
    "quorate.integrations.lightning_client": ["lightning_task"],
    "quorate.integrations.transformers": ["distribute"],
    "quorate.tasks": ["accuracy", "accuracy_of_probabilities"],
    "quorate.core.errors": [],
    "quorate.proofs": [],
    "quorate.proofs.keys": ["create", "load"],
    "quorate.core.node": ["Node"],
    "quorate.core.prng": ["Rand", "StepContext"],
    "quorate.training.training": ["Training"],
    "quorate.training.optimizer": ["Optimizer", "Update"],
    "quorate.programs": ["Plan", "Traits", "with_plan", "with_traits"],
    "quorate.exchange.codecs": ["Codec", "Plain"],
    "quorate.runs.flower.strategy": ["strategy", "mod"],
}
"""Modules, and what users need of each; []: all that a package offers, or all classes of a module."""
_WIDTH = 100
_INTRODUCTION = (
    "The names on this page are meant for your programs. Other public names of a release keep working, but may move:\n"
    "their old path then gives a `DeprecationWarning`.\n\n"
    "The examples assume `import quorate, torch` and `from torch import nn`. Signatures use three short names:\n\n"
    "- `Described`: a recipe's name, path or tables; a `Task` or a module; or a function that returns either.\n"
    "- `AnyData`: `Data`, a pair (x, y), a data set, a `DataLoader`, or a mapping of columns.\n"
    '- `Track`: "mlflow", "wandb", "file.py:Class", a `Tracker`, or a list of these.'
)


def written() -> dict[str, str]:
    """Return the page by its path in the reference."""
    sections = list[str]()
    for module, names in SECTIONS.items():
        sections += [f"## {module}", pages.text(Definition(module, "", tree(module)).docstring.summary)]
        names = (
            names or exported(module) or [each.name for each in statements(module) if isinstance(each, ast.ClassDef)]
        )
        for name in sorted(names, key=str.lower):
            found = find(module, name)
            if name.startswith("_") or not isinstance(found, Definition):
                continue
            if found.name != name and found.name in names and find(module, found.name) == found:
                sections.append(f"### {module}.{name}\n\nAnother name of `{module}.{found.name}`.")
            else:
                sections.append(_entry(f"{module}.{name}", found))
    return {"python.md": pages.page("Python", _INTRODUCTION, *sections)}


def _entry(path: str, found: Definition) -> str:
    about = found.docstring
    blocks = [f"### {path}", pages.code(_signature(path, found)), *_described(about)]
    if isinstance(found.node, ast.ClassDef):
        members = [_member(found, each) for each in found.node.body if _is_public(each)]
        blocks += ["Attributes and methods:", "\n".join(members)] if members else []
    return "\n\n".join(block for block in blocks if block)


def _described(about: Docstring) -> list[str]:
    """Return a docstring's text and sections."""
    lines = pages.items(about.entries("Args", apart=False))
    if result := about.sections.get("Returns"):
        lines.append(f"- Returns: {pages.text(' '.join(result.split()))}")
    lines += [f"- Raises `{name}`: {pages.text(why)}" for name, why in about.entries("Raises").items()]
    return [
        pages.text(about.summary),
        pages.paragraphs(about.paragraphs),
        "\n".join(lines),
        pages.code(about.sections["Example"], "pycon") if "Example" in about.sections else "",
    ]


def _is_public(node: ast.stmt) -> bool:
    function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    return function and (node.name == "__call__" or not node.name.startswith("_")) and bool(ast.get_docstring(node))


def _member(owner: Definition, node: ast.stmt) -> str:
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    member = Definition(owner.module, node.name, node)
    about = member.docstring
    shown = node.name
    if not member.decorators & {"property", "cached_property"}:
        shown += f"({_names(member.module, node.args)})"
    lines = [f"- `{shown}`: {pages.text(about.summary)}"]
    lines += [f"  {line}" for line in pages.items(about.entries("Args", apart=False))]
    if "Returns" in about.sections:
        lines.append(f"  - Returns: {pages.text(' '.join(about.sections['Returns'].split()))}")
    return "\n".join(lines)


def _names(module: str, arguments: ast.arguments) -> str:
    return ", ".join(each.split(":")[0].split(" = ")[0] for each in _parameters(module, arguments))


def _signature(path: str, found: Definition) -> str:
    node, result = found.node, ""
    if isinstance(node, ast.ClassDef):
        methods = {each.name: each for each in node.body if isinstance(each, ast.FunctionDef)}
        if "__init__" in methods:
            parameters = _parameters(found.module, methods["__init__"].args)
        else:
            parameters = _fields(found.module, node)
        if not parameters:
            return f"class {path}({', '.join(ast.unparse(each) for each in node.bases)})"
    else:
        assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        parameters = _parameters(found.module, node.args)
        if "contextmanager" in found.decorators:
            path = f"with {path}"
        elif node.returns is not None:
            result = f" -> {ast.unparse(node.returns)}".replace("'", "")
    line = f"{path}({', '.join(parameters)}){result}"
    if len(line) <= _WIDTH:
        return line
    return "\n".join([f"{path}(", *(f"    {each}," for each in parameters), f"){result}"])


def _fields(module: str, node: ast.ClassDef) -> list[str]:
    """Return the fields of a dataclass as parameters."""
    fields = [
        each for each in node.body if isinstance(each, ast.AnnAssign) and "ClassVar" not in ast.unparse(each.annotation)
    ]
    fields = [each for each in fields if not ast.unparse(each.target).startswith("_") and is_argument(each.value)]
    return [_parameter(module, ast.unparse(each.target), each.annotation, unwrap_field(each.value)) for each in fields]


def _parameters(module: str, given: ast.arguments) -> list[str]:
    positional = [*given.posonlyargs, *given.args]
    defaults = [None] * (len(positional) - len(given.defaults)) + list(given.defaults)
    found = [
        _parameter(module, each.arg, each.annotation, value) for each, value in zip(positional, defaults, strict=True)
    ]
    if given.vararg is not None:
        found.append(f"*{_parameter(module, given.vararg.arg, given.vararg.annotation, None)}")
    elif given.kwonlyargs:
        found.append("*")
    pairs = zip(given.kwonlyargs, given.kw_defaults, strict=True)
    found += [_parameter(module, each.arg, each.annotation, value) for each, value in pairs]
    if given.kwarg is not None:
        found.append(f"**{_parameter(module, given.kwarg.arg, given.kwarg.annotation, None)}")
    return [each for each in found if each not in ("self", "cls")]


def _parameter(module: str, name: str, annotation: ast.expr | None, value: ast.expr | None) -> str:
    shown = name if annotation is None else f"{name}: {ast.unparse(annotation)}"
    if value is None:
        return shown
    return f"{shown} = {format_default(value, module)}"
