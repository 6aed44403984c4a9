"""The programs of the latest release's manual and examples work unchanged with today's package.

The names, flags and recipe keys of all its code are always checked. Today's tests already run the programs that have
not changed since. For the others, the same tests run in a copy of the repository that has the release's manual.
`QUORATE_ALL_CASES=1` runs all programs in this way.
"""

from __future__ import annotations

import ast
import doctest
import inspect
import json
import os
import pkgutil
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
import typer

from quorate.cli.commands import application
from quorate.core.errors import RunError
from tests.commands import call
from tests.docs.pages import SHELL, blocks, commands, session
from tests.docs.python_examples import IMPORTS
from tests.released.old_code import ROOT, read_manual

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
FILES = read_manual("0.9")
PAGES = {name: content.decode() for name, content in FILES.items() if name.endswith(".md")}
PATH_PAGES = re.findall(r"^\d\. \[.*\]\((.*)\)$", PAGES["docs/index.md"], re.MULTILINE)

TESTS = {
    r"examples/\w+\.(py|toml)": "test_examples.py",
    # This example has its release's rule for the gain, so it is run, but not compared with today's factors.
    r"examples/clock/.*": "test_clock_rule_example.py::test_the_example_is_short_and_ends_sooner_with_as_good_a_model",
    r"examples/projects/.*": "test_projects.py",
    r"examples/notebook.ipynb": "runs/test_notebook.py",
    r"examples/files/.*": "tasks/test_images.py tasks/test_text.py",
    r"examples/flower/.*\.py": "runs/flower/test_strategy.py",
    r"examples/own_training/.*": "integrations/test_lightning_client.py",
    r"examples/frameworks/ray_.*": "integrations/test_examples.py",
    r"examples/frameworks/lightning_.*": "integrations/test_lightning.py",
    r"examples/frameworks/(accelerate|trainer|trl)_.*": "integrations/test_transformers.py",
    r"examples/federation/hospitals.py": "loops/parties/test_processes.py",
    r"docs/parallel.md": "docs/test_parallel_page.py",
    r"docs/proofs.md": "docs/test_proofs_page.py",
    r"docs/details/parties.md": "loops/parties/test_same_model.py",
}
"""The tests that run the code of a file, besides those that play a page's commands."""


def test_the_table_names_tests_that_exist():
    files = [each.partition("::")[0] for tests in TESTS.values() for each in tests.split()]
    assert [each for each in files if not (ROOT / "tests" / each).exists()] == []


def list_code(name, content):
    """Return what a user runs of a file: a page's blocks of code, or all of another file."""
    if not name.endswith(".md"):
        return [content]
    return [block.text for block in blocks(content.decode()) if block.language not in ("", "text")]


def has_changed(name):
    today = (ROOT / name).read_bytes() if (ROOT / name).exists() else b""
    return today != FILES[name] and list_code(name, today) != list_code(name, FILES[name])


def find_tests(name):
    """Return the arguments of pytest that run the code of a file."""
    found = [tests for pattern, tests in TESTS.items() if re.fullmatch(pattern, name)]
    if name.removeprefix("docs/") in PATH_PAGES:
        found.append(f"docs/test_commands.py::test_a_path_s_pages_work_in_their_order[{name.split('/')[1]}]")
    elif name in PAGES and not name.startswith(("docs/reference/", "docs/benchmarks/")) and session(PAGES[name]):
        found.append(f"docs/test_commands.py::test_a_page_s_commands_work_one_after_the_other[{name}]")
    return found


# The README is always run, so that this test is known to work before it is needed.
CHOSEN = [name for name in FILES if ALL_CASES or name == "README.md" or has_changed(name)]
# This path needs an upgrade step: with `privacy`, `pool_metrics` takes a loss for each row, or there is no best model.
CHOSEN = [name for name in CHOSEN if not name.startswith("docs/parties/")]


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A copy of today's package and tests, with the release's manual."""
    folder = tmp_path_factory.mktemp("repository")
    for name in ("quorate", "tests", "benchmarks"):
        shutil.copytree(ROOT / name, folder / name)
    for name in ("pyproject.toml", "Makefile", "CONTRIBUTING.md"):
        shutil.copy(ROOT / name, folder)
    for name, content in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(0)  # each test of the inner pytest has its own limit
@pytest.mark.parametrize("tests", sorted({tests for name in CHOSEN for tests in find_tests(name)}))
def test_programs_run_unchanged(repository, tests):
    if "flower" in tests:
        pytest.importorskip("flwr", reason="needs Flower's environment: `make flower`")
    command = [sys.executable, "-m", "pytest", "-q", *(f"tests/{each}" for each in tests.split())]
    environment = os.environ | {"PYTHONPATH": str(repository), "QUORATE_ALL_CASES": "0"}
    done = subprocess.run(command, cwd=repository, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def list_blocks(*languages):
    """Return the text of all blocks of some languages, by their page and line."""
    found = [(name, block) for name, page in PAGES.items() for block in blocks(page)]
    return {f"{name}:{block.line}": block.text for name, block in found if block.language in languages}


def list_files(suffix):
    """Return the text of the examples' and recipes' files; those in `docs/` only build the manual."""
    return {name: FILES[name].decode() for name in FILES if name.endswith(suffix) and not name.startswith("docs/")}


@pytest.mark.slow
def test_examples_of_the_reference_print_what_they_show(tmp_path, monkeypatch):
    examples = [block for block in blocks(PAGES["docs/reference/python.md"]) if block.language == "pycon"]
    examples = [block for block in examples if "torchrun" not in block.text]
    assert len(examples) > 20
    report = []
    for block in examples:
        (tmp_path / str(block.line)).mkdir()
        monkeypatch.chdir(tmp_path / str(block.line))
        names = {"__name__": "example"}
        exec(IMPORTS, names)
        names["torch"].manual_seed(0)
        example = doctest.DocTestParser().get_doctest(block.text, names, "python.md", "python.md", block.line - 1)
        doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert not report, "".join(report)


def list_uses(source):
    """Yield the path of each of Quorate's names in some code, with the keywords of its call."""
    nodes = list(ast.walk(ast.parse(source)))
    paths = {"quorate": "quorate"}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and str(node.module).partition(".")[0] == "quorate":
            paths |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    yield from ((path, []) for path in paths.values())
    for node in nodes:
        is_call = isinstance(node, ast.Call)
        if is_call or isinstance(node, ast.Attribute):
            found = re.fullmatch(r"(\w+)([\w.]*)", ast.unparse(node.func if is_call else node))
            if found and found[1] in paths:
                yield paths[found[1]] + found[2], [each.arg for each in node.keywords if each.arg] if is_call else []


@pytest.mark.integration
def test_python_names_and_their_keywords_exist():
    sources = list_blocks("python") | list_files(".py")
    # The reference's Python blocks are signatures, and its examples are in blocks of `pycon`.
    sources = {place: text for place, text in sources.items() if not place.startswith("docs/reference/python.md")}
    for place, text in list_blocks("pycon").items():
        sources[place] = doctest.script_from_examples(text)
    uses = [(place, *use) for place, source in sources.items() for use in list_uses(source)]
    assert len(uses) > 400
    wrong = []
    for place, path, keywords in uses:
        try:
            found = pkgutil.resolve_name(path)
            if keywords:
                inspect.signature(found).bind_partial(**dict.fromkeys(keywords))
        except RunError:
            assert "flower" in path  # the module exists, but Flower has an environment of its own
        except (AttributeError, TypeError) as error:
            wrong.append(f"{place}: {path}: {error}")
    assert wrong == []


@pytest.mark.integration
def test_commands_and_their_flags_exist():
    root = typer.main.get_command(application())
    typed = [(place, each.text) for place, text in list_blocks(*SHELL).items() for each in commands(text)]
    lines = [(place, line) for place, text in typed for line in re.findall(r"(?:^|-m )quorate ([a-z][^|\n]*)", text)]
    assert len(lines) > 300
    wrong = []
    for place, line in lines:
        command = root
        words = line.split()
        while hasattr(command, "commands") and words[0] in command.commands:
            command = command.commands[words.pop(0)]
        known = {"--help", *(flag for each in command.params for flag in (*each.opts, *each.secondary_opts))}
        if hasattr(command, "commands") or not set(re.findall(r" (--[\w-]+)", line)) <= known:
            wrong.append(f"{place}: quorate {line}")
    assert wrong == []


@pytest.mark.integration
def test_recipes_are_valid(tmp_path, monkeypatch):
    from jsonschema import Draft7Validator

    assert call(monkeypatch, "schema", "--out", tmp_path / "schema.json") == 0
    validator = Draft7Validator(json.loads((tmp_path / "schema.json").read_text()))
    texts = list_blocks("toml") | list_files(".toml")
    recipes = {place: tables for place, text in texts.items() if "program" in (tables := tomllib.loads(text))}
    assert len(recipes) > 60
    assert [(place, error.message) for place, each in recipes.items() for error in validator.iter_errors(each)] == []
