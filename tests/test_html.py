"""All HTML comes from templates, in which the text of users stays text."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest
from jinja2 import UndefinedError
from plotly.offline import get_plotlyjs

import quorate
from quorate.runs.report import officer_page as officer
from quorate.runs.report.markup import render
from tests.pages import PAGES

ROOT = Path(quorate.__file__).parent
NAME = "<script>&\"'"
TAG = re.compile(r"</\w+>|<(?:br|hr|img|meta|input|link|polyline|!doctype)\b|<\w+ [\w-]+=", re.IGNORECASE)
COMPARISONS = ("count", "startswith", "endswith", "compile")
PLOTLY_TAG = re.compile(r"</?(?:br|b|extra)>")


class Parsed(HTMLParser):
    """The tags of a page with the names of their attributes, and its visible text."""

    def __init__(self, page):
        super().__init__()
        self.tags, self.text = [], ""
        self.feed(page.replace(get_plotlyjs(), ""))

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, [name for name, _ in attrs]))

    def handle_data(self, data):
        self.text += "" if self.cdata_elem else data


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_names_of_users_are_escaped(page, tmp_path):
    plain_name, parsed = "_plain_name", []
    for folder, name in ((tmp_path / "a", plain_name), (tmp_path / "b", NAME)):
        folder.mkdir()
        parsed.append(Parsed(page(name, folder)))
    plain, hostile = parsed
    assert hostile.tags == plain.tags
    # Commands quote a name for the shell, which changes its last character.
    assert hostile.text.count(NAME[:-1]) == plain.text.count(plain_name) > 0
    assert "&lt;" not in hostile.text


def find_tags(source):
    """Return the lines with a tag in a string, except in `Markup(...)`, comparisons, patterns and Plotly's labels."""
    nodes = list(ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Markup"]
    calls += [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in COMPARISONS]
    allowed = {each for call in calls for each in ast.walk(call)}
    allowed -= {each for node in nodes if isinstance(node, ast.JoinedStr) for each in node.values}
    draws = "plotly" in source or "report.figures" in source
    return [
        node.lineno
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in allowed
        if TAG.search(PLOTLY_TAG.sub("", node.value) if draws else node.value)
    ]


@pytest.mark.parametrize("source", ['f"<td>{x}</td>"', 'Markup(f"<p>{x}</p>")', '"<p>" + x + "</p>"', 'f"<a id={x}>"'])
def test_tags_in_strings_are_found(source):
    assert find_tags(source)


@pytest.mark.integration
def test_no_tag_is_built_from_strings():
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.rglob("*.py")}
    found = {file: lines for file, source in sources.items() if TAG.search(source) and (lines := find_tags(source))}
    assert found == {}
    assert [file for file, source in sources.items() if "jinja2" in source] == ["runs/report/markup.py"]


def test_a_missing_variable_is_an_error():
    with pytest.raises(UndefinedError, match="title"):
        render("runs/report/templates/frame.html")


def test_callers_can_combine_parts_with_their_own_html():
    own = "<i>mine</i>"
    parts = [
        officer.section("a", own + officer.paragraph("b")),
        officer.numbered_list([own + officer.escape_html("b")]),
    ]
    assert officer.page("a", "b", parts, annex=own).count(own) == 3


@pytest.mark.processes
def test_jinja_is_imported_when_a_page_is_rendered():
    script = "import sys, quorate.runs.report.markup; print('jinja2' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True).stdout == "False\n"
