"""The paths are short, and every page can be found."""

import runpy

from tests.docs.pages import DOCS, list_written_pages, read_paths


def test_there_are_three_paths_of_at_most_four_pages():
    assert [len(each) <= 4 for each in read_paths().values()] == [True] * 3


def test_each_page_of_details_is_linked_from_a_guide():
    guides = "".join(path.read_text() for path in list_written_pages() if path.name != "index.md")
    for path in DOCS.glob("details/*.md"):
        assert f"details/{path.name}" in guides


def test_the_index_lists_each_page_once():
    navigation = runpy.run_path(str(DOCS / "conf.py"))["NAVIGATION"]
    listed = [f"{page}.md" for pages in navigation.values() for page in pages if not page.startswith("../")]
    found = [path.relative_to(DOCS).as_posix() for path in (*list_written_pages(), *DOCS.glob("reference/*.md"))]
    assert sorted([*listed, "index.md"]) == sorted(found)
