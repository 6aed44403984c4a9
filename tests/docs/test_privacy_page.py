"""The recipes and figures of `docs/privacy.md`, and the recipe of `docs/privacy-audit.md`."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from quorate.runs.recipe.recipe import load, parse
from tests.commands import call
from tests.federated_runs import write_federated

DOCS = Path(__file__).parents[2] / "docs"
PAGE, AUDIT = (DOCS / "privacy.md").read_text(), (DOCS / "privacy-audit.md").read_text()
HIDDEN, PRIVATE, EXAMPLES = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)


def checked(text, folder, monkeypatch, capsys):
    """Return the lines that `quorate check` prints on a recipe."""
    (folder / "recipe.toml").write_text(text)
    assert call(monkeypatch, "check", folder / "recipe.toml", "--details") == 0
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]


@pytest.mark.integration
def test_the_server_sees_only_sums(tmp_path, monkeypatch, capsys):
    lines = checked(HIDDEN, tmp_path, monkeypatch, capsys)
    assert "visible the sum of all updates only, to whoever aggregates" in lines


@pytest.mark.integration
def test_the_printed_epsilon_is_that_of_the_recipe(tmp_path, monkeypatch, capsys):
    pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")
    printed = re.search(r"^epsilon  .*$", PAGE, re.MULTILINE)[0]
    assert " ".join(printed.split()) in checked(PRIVATE, tmp_path, monkeypatch, capsys)


def test_single_examples_are_protected(tmp_path):
    pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")
    summary = dict(load(write_federated(tmp_path, tomllib.loads(EXAMPLES))).plan(12).summary)
    assert "private examples" in summary


def test_the_audit_s_recipe_names_a_layer_before_the_cut():
    ready = (DOCS.parent / "recipes" / "split_learning.toml").read_text()
    (text,) = re.findall(r"```toml\n(.*?)```", AUDIT, re.DOTALL)
    assert tomllib.loads(text).keys() == {"distance_correlation"}
    parse(re.sub(r"\[distance_correlation\]\n.*\n", text, ready), "page", Path()).plan(5)
