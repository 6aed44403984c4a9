from __future__ import annotations

import ast
from importlib import import_module
from pathlib import Path

import pytest

from quorate import cli
from quorate.cli.declarations import GROUPS, declared_commands


@pytest.mark.integration
def test_each_declaration_in_the_source_is_one_command():
    trees = {path.stem: ast.parse(path.read_text()) for path in Path(cli.__file__).parent.glob("*.py")}
    written = [
        (module, function.name)
        for module, tree in trees.items()
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef)
        if any(ast.unparse(decorator).startswith("Command(") for decorator in function.decorator_list)
    ]
    assert sorted((each.module, each.function) for each in declared_commands().values()) == sorted(written)


def test_each_command_is_in_a_known_group():
    assert {name: each.group for name, each in declared_commands().items() if each.group not in (*GROUPS, None)} == {}


def test_commands_with_subcommands_declare_the_callback_of_their_app():
    modules = {each: import_module(f"quorate.cli.{each.module}") for each in declared_commands().values()}
    found = {each.name: module.app.registered_callback for each, module in modules.items() if hasattr(module, "app")}
    assert {name: callback.callback.__name__ for name, callback in found.items()} == {name: name for name in found}
    assert {"federation", "volunteer", "flower", "proof"} <= set(found)
