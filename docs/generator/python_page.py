"""The page on Python: the only list of the public names, with their signatures."""

from __future__ import annotations

import ast
import re
from itertools import pairwise

import pages
from defaults import format_default, is_argument, unwrap_field
from docstrings import Docstring, parse
from sources import Definition, exported, find, statements, tree

SECTIONS: dict[str, list[str]] = {
    "quorate": [],
    "quorate.integrations.lightning": ["QuorateStrategy"],
    "quorate.integrations.lightning_client": ["lightning_task"],
    "quorate.integrations.transformers": ["distribute"],
    "quorate.loops.group.training_loop": ["DistributedLoop"],
    "quorate.tasks": ["Data", "Task", "TaskProperties", "accuracy", "accuracy_of_probabilities"],
    "quorate.tasks.units": ["Units"],
    "quorate.tasks.digits": ["digits"],
    "quorate.tasks.mnist": ["mnist"],
    "quorate.core.errors": [],
    "quorate.proofs": [],
    "quorate.proofs.keys": ["create", "load"],
    "quorate.proofs.loop": ["reset_weights"],
    "quorate.proofs.commitments": ["AcceptedReply", "CommittedRound", "Opening", "read"],
    "quorate.core.node": ["Node"],
    "quorate.core.trees": ["Tree", "leaf"],
    "quorate.core.prng": ["Rand", "StepContext"],
    "quorate.training.training": ["Training"],
    "quorate.training.optimizer": ["Optimizer", "Update"],
    "quorate.training.sync_periods.every": ["every"],
    "quorate.programs": ["Plan", "Traits", "with_plan", "with_traits"],
    "quorate.programs.synchronous_sgd": ["synchronous_sgd"],
    "quorate.programs.local_sgd": ["local_sgd"],
    "quorate.programs.private_prediction.roles": ["CLIENT", "OWNER", "Offer", "private_prediction"],
    "quorate.exchange.codecs": ["Codec", "Plain"],
    "quorate.exchange.codecs.int8": ["Int8"],
    "quorate.exchange.codecs.top_k": ["TopK"],
    "quorate.federated.algorithms": ["Averaging", "Outcome", "Work"],
    "quorate.federated.local": ["Local"],
    "quorate.privacy.leakage.activation_inversion": ["train_decoder"],
    "quorate.privacy.leakage.residual_decoder": ["train_residual_decoder"],
    "quorate.network.identity.provisioning": ["init", "invite", "revoke"],
    "quorate.serving.endpoint.roles": ["NextSettings", "serve_device_tier", "serve_upper_tier"],
    "quorate.serving.tiers.batching": ["BatchSettings"],
    "quorate.runs.flower.strategy": ["strategy", "mod", "client_app", "server_app"],
}
"""The public names, by module; []: all that a package offers, or all classes of a module.

They are what the guides, `examples/` and `recipes/` teach; `tests/docs/test_names.py` checks that these use no others.
"""
_WIDTH = 100
_INTRODUCTION = (
    "The names on this page are public, and are meant for your programs. All other modules and names are internal:\n"
    "they can change in any release, even where a description mentions them.\n\n"
    "The examples assume `import quorate, torch` and `from torch import nn`. Signatures use three short names:\n\n"
    "- `Described`: a recipe's name, path or tables; a `Task` or a module; or a function that returns either.\n"
    "- `AnyData`: `Data`, a pair (x, y), a data set, a `DataLoader`, or a mapping of columns.\n"
    '- `Track`: "mlflow", "wandb", "file.py:Class", a `Tracker`, or a list of these.'
)


def written() -> dict[str, str]:
    """Return the page by its path in the reference."""
    sections = list[str]()
    first_paths: dict[Definition, str] = {}
    for module, names in SECTIONS.items():
        sections += [f"## {module}", pages.text(Definition(module, "", tree(module)).docstring.summary)]
        classes = [each.name for each in statements(module) if isinstance(each, ast.ClassDef)]
        names = names or exported(module) or [name for name in classes if not name.startswith("_")]
        for name in sorted(names, key=str.lower):
            path = f"{module}.{name}"
            found = find(module, name)
            if not isinstance(found, Definition):
                sections.append(f"### {path}\n\n{_describe_value(module, name)}")
            elif found in first_paths:
                sections.append(f"### {path}\n\nAnother name of `{first_paths[found]}`.")
            else:
                first_paths[found] = path
                sections.append(_entry(path, found))
    return {"python.md": pages.page("Python", _INTRODUCTION, *sections)}


def _describe_value(module: str, name: str) -> str:
    """Return the docstring below the assignment of a constant or a type alias."""
    for assignment, below in pairwise(statements(module)):
        if not isinstance(assignment, ast.Assign) or not isinstance(below, ast.Expr):
            continue
        if name in re.findall(r"\w+", ast.unparse(assignment.targets[0])):
            return pages.text(parse(ast.literal_eval(below.value)).summary)
    raise LookupError(f"`{module}` has no documented `{name}`: correct `SECTIONS`, or add a docstring")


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
