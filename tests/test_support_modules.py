"""Tests share code through support modules, so that a test file can change without breaking another."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
# The text is searched, not the syntax tree, to include the scripts that tests hold in strings.
IMPORT = re.compile(r"from (?:tests\b|\.)[\w.]* import (?:\([^)]*\)|[\w, ]+)|import tests\.[\w.]+")


def find_test_imports(source):
    return [statement for statement in IMPORT.findall(source) if re.search(r"\btest_", statement)]


@pytest.mark.integration
def test_no_file_imports_a_test_file():
    paths = {*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")} - {Path(__file__)}
    found = [f"{path}: {statement}" for path in sorted(paths) for statement in find_test_imports(path.read_text())]
    assert found == [], "move the shared code into a support module"


@pytest.mark.parametrize(
    "statement",
    [
        "from tests.a.test_b import c",
        "from tests.a import b, test_c",
        "from tests import (\n    a,\n    test_b,\n)",
        "from .test_a import b",
        "import tests.a.test_b",
    ],
)
def test_each_form_of_import_is_found(statement):
    assert find_test_imports(f"from tests.tiny import mlp\n{statement}\n") == [statement]
