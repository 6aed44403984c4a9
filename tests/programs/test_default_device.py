"""A script may call `torch.set_default_device`, so the programs of its loop must name the device of each new tensor."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import quorate.programs

FOLDER = Path(quorate.programs.__file__).parent
FACTORIES = {"arange", "as_tensor", "empty", "eye", "full", "linspace", "ones", "tensor", "zeros"}
FACTORIES |= {"rand", "randint", "randn", "randperm"}


def parse_loop_modules():
    """Return the syntax trees of the programs that a loop can run, and of all that they import from their folder."""
    pending = [path for path in FOLDER.glob("[a-z]*.py") if "runs_in_loop=False" not in path.read_text()]
    pending += FOLDER.glob("rounds/*.py")
    trees = {}
    while pending:
        path = pending.pop()
        if path in trees or not path.exists():
            continue
        trees[path] = ast.parse(path.read_text())
        for node in ast.walk(trees[path]):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("quorate.programs."):
                pending.append(FOLDER.joinpath(*node.module.split(".")[2:]).with_suffix(".py"))
    return trees


def uses_default_device(node):
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
        return False
    is_factory = node.func.attr in FACTORIES and ast.unparse(node.func.value) == "torch"
    return is_factory and all(each.arg not in ("device", None) for each in node.keywords)


@pytest.mark.slow
def test_the_programs_of_a_loop_name_the_device_of_each_new_tensor():
    trees = parse_loop_modules()
    assert FOLDER / "auto_choice" / "drift.py" in trees
    for name in ("loops", "exchange", "engines/processes", "training/sync_periods"):
        trees |= {path: ast.parse(path.read_text()) for path in (FOLDER.parent / name).rglob("*.py")}
    found = []
    for path, tree in trees.items():
        found += [f"{path}:{node.lineno}" for node in ast.walk(tree) if uses_default_device(node)]
    assert not found
