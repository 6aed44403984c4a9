"""The generated reference is current and complete, and describes the files that runs write."""

from __future__ import annotations

import inspect
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer

import quorate
from quorate.cli.commands import application
from quorate.core.errors import QuorateWarning

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs" / "reference"
OPTIONAL = ("dp_accounting", "flwr", "grpc", "onnx", "onnxscript", "openfhe", "tensorboard", "torchft", "triton")
OPTIONAL += ("tenseal",)
"""Packages without which the pages are the same."""


@pytest.mark.integration
def test_pages_are_current():
    without = f"import runpy, sys; sys.modules.update(dict.fromkeys({OPTIONAL})); sys.argv = ['', '--check']"
    command = [sys.executable, "-c", f"{without}; runpy.run_path('docs/generator', run_name='__main__')"]
    found = subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "1"}, capture_output=True, text=True)
    assert (found.returncode, found.stderr) == (0, "")


@pytest.mark.parametrize("page", sorted(REFERENCE.rglob("*.md")), ids=lambda page: page.stem)
def test_each_entry_has_a_meaning(page):
    rows = re.findall(r"^\| .* \|$", page.read_text(), re.MULTILINE)
    assert [row for row in rows if row.endswith("|  |")] == []


def list_defaults(text):
    """Return the defaults in a page's tables and signatures."""
    defaults = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        header, _, *rows = (line[2:-2].split(" | ") for line in table.splitlines())
        if "default" in header:
            defaults += [row[header.index("default")] for row in rows]
    for signature in re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        defaults += re.findall(r" = (\(.*?\)|[^,\n]*)", signature)
    return defaults


def test_no_default_is_a_placeholder_a_repr_or_an_internal_name():
    # The defaults of the settings of `quorate.distributed` depend on the program, so their entries state them.
    settings = re.compile(r"^with quorate\.distributed\(\n(?:    .*\n)+", re.MULTILINE)
    texts = [page.read_text() for page in REFERENCE.rglob("*.md")]
    texts = [settings.sub(lambda found: found[0].replace(" = ...,", ","), text) for text in texts]
    defaults = [each for text in texts for each in list_defaults(text)]
    assert len(defaults) > 500
    placeholder = r"Ellipsis|\.\.\.|^``$|Undefined|\b(object|[Ff]ield)\("
    representation = r"<\w.*>"
    internal_name = r"(?<![\w$.\"])(_\w+|[A-Z_]{4,})\b"
    assert [each for each in defaults if re.search(f"{placeholder}|{representation}|{internal_name}", each)] == []


def test_a_signature_lists_only_the_fields_that_the_constructor_takes():
    signature = (REFERENCE / "python.md").read_text().split("```python\nquorate.Data(")[1].split("```")[0]
    assert re.findall(r"(\w+): ", signature) == list(inspect.signature(quorate.Data).parameters)


def test_the_python_page_has_no_private_name_and_no_false_alias():
    page = (REFERENCE / "python.md").read_text()
    assert re.findall(r"^### .*\._.*", page, re.MULTILINE) == []
    aliases = re.findall(r"### quorate\.(\w+)\n\nAnother name of `quorate\.(\w+)`", page)
    assert aliases
    for alias, name in aliases:
        assert getattr(quorate, alias) is getattr(quorate, name)


def commands(group, name):
    """Yield the visible commands of a command line by their whole names, as typer builds them."""
    for key, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{name} {key}")
        elif not command.hidden:
            yield f"{name} {key}", command


@pytest.mark.integration
def test_commands_and_options_are_those_of_the_command_line():
    page = (REFERENCE / "commands.md").read_text()
    described, expected = {}, {}
    for section in page.split("\n### ")[1:]:
        name, _, rest = section.partition("\n")
        described[name] = set(re.findall(r"^\| [^|]*?(--[a-z][\w-]*)", rest, re.MULTILINE))
    for name, command in commands(typer.main.get_command(application()), "quorate"):
        expected[name] = {each.opts[-1] for each in command.params if each.opts[-1].startswith("--")}
    assert described == expected


def documented(heading: str) -> set[str]:
    """Return the keys that the page on files describes below a heading."""
    section = (REFERENCE / "files.md").read_text().split(f"\n### {heading}\n")[1].split("\n#")[0]
    cells = re.findall(r"^\| (.*?) \|", section, re.MULTILINE)
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    recipe = {
        "workers": 4,
        "program": {"name": "federated", "rounds": 2, "cohort": 2, "epochs": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "record": {"metrics": 1, "evaluate": 1, "commitments": "digests"},
        "comparison": {"samples": 100},
        "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0},
    }
    with pytest.warns(QuorateWarning, match="noise hides what clients learn"):
        return quorate.run(recipe, out=tmp_path_factory.mktemp("reference") / "run").folder


@pytest.mark.integration
def test_files_of_a_run_are_described(folder):
    page = (REFERENCE / "files.md").read_text()
    assert [each.name for each in folder.iterdir() if f"`{each.name}{'/' * each.is_dir()}`" not in page] == []


@pytest.mark.integration
@pytest.mark.parametrize(
    "name",
    ["run.json", "trace.json", "clients.json", "rounds.jsonl", "commitments.jsonl", "said.jsonl", "privacy.jsonl"],
)
def test_keys_of_a_file_are_described(folder, name):
    text = (folder / name).read_text()
    keys = {key for each in (text.splitlines() if name.endswith("l") else [text]) for key in json.loads(each)}
    assert keys
    assert keys - documented(name) == set()


@pytest.mark.parametrize("name", ["result", "comparison"])
def test_keys_of_a_result_are_described(folder, name):
    facts = json.loads((folder / "run.json").read_text())
    assert facts[name].keys() - documented(name) == set()
    assert facts["result"]["energy"].keys() <= documented("energy")


def test_a_table_that_is_empty_by_default_is_not_called_required():
    assert "| `units` | table of str |  |" in (REFERENCE / "recipes.md").read_text()
