"""Guides and tutorials are short, and every page can be found."""

import runpy
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_each_page_of_details_is_linked_from_a_guide():
    guides = "".join(path.read_text() for path in DOCS.glob("*.md") if path.name != "index.md")
    for path in DOCS.glob("details/*.md"):
        assert f"](details/{path.name}" in guides


def test_the_index_lists_each_page_once():
    navigation = runpy.run_path(str(DOCS / "conf.py"))["NAVIGATION"]
    listed = [f"{page}.md" for pages in navigation.values() for page in pages if not page.startswith("../")]
    patterns = ("*.md", "tutorials/*.md", "details/*.md", "reference/*.md")
    found = [path.relative_to(DOCS).as_posix() for pattern in patterns for path in DOCS.glob(pattern)]
    assert sorted([*listed, "index.md"]) == sorted(found)
