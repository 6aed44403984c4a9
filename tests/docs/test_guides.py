"""Guides and tutorials are short, and every page of details can be found."""

import runpy
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_no_guide_has_more_than_1500_words():
    navigation = runpy.run_path(str(DOCS / "conf.py"))["NAVIGATION"]
    others = {*navigation["Reference"], *navigation["Project"]}
    guides = [path for path in (*DOCS.glob("*.md"), *DOCS.glob("tutorials/*.md")) if path.stem not in others]
    assert len(guides) > 30
    assert [path.name for path in guides if len(path.read_text().split()) > 1500] == []


def test_each_page_of_details_is_linked_from_a_guide_and_the_index():
    guides = "".join(path.read_text() for path in DOCS.glob("*.md") if path.name != "details.md")
    for path in DOCS.glob("details/*.md"):
        assert f"](details/{path.name}" in guides
        assert f"](details/{path.name})" in (DOCS / "details.md").read_text()
