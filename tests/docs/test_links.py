"""Links, files and modules that the documentation names exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = {
    path.relative_to(ROOT).as_posix(): path.read_text() for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
}
TO_WRITE = ("b",)
"""Files that readers are told to write, without their suffix."""
FOLDERS = "benchmarks|clusters|docs|examples|quorate|recipes|tests"


def anchor(heading: str) -> str:
    """Return the anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.integration
@pytest.mark.parametrize("page", PAGES)
def test_links_lead_to_files_and_headings(page):
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", PAGES[page]):
        name, _, place = target.partition("#")
        path = (ROOT / page).parent / name if name else ROOT / page
        if target.startswith("https:"):
            continue
        headings = re.findall(r"^#+ (.*)$", path.read_text(), re.MULTILINE) if place and path.is_file() else []
        if not path.exists() or (place and place not in map(anchor, headings)):
            broken.append(target)
    assert broken == []


@pytest.mark.parametrize("page", PAGES)
def test_files_that_a_page_names_exist(page):
    named = re.findall(rf"`((?:{FOLDERS})/[\w./*-]+)[`#:]", PAGES[page])
    missing = {each for each in named if not list(ROOT.glob(each.rstrip("/")))}
    assert {each for each in missing if Path(each).stem.removeprefix("test_") not in TO_WRITE} == set()


@pytest.mark.parametrize("page", sorted(PAGES.keys() - {"CHANGELOG.md", "docs/upgrading.md"}))  # which have old names
def test_modules_that_a_page_names_exist(page):
    named = re.findall(r"\bquorate(?:\.[a-zA-Z_]\w*)+", PAGES[page])
    named += [
        f"{module}.{name.split()[0]}"
        for module, names in re.findall(r"^from (quorate[\w.]*) import (.*)$", PAGES[page], re.MULTILINE)
        for name in names.split(",")
    ]
    wrong = []
    for each in set(named):
        path, rest = ROOT, each.split(".")
        while rest and (path / rest[0]).is_dir():
            path /= rest.pop(0)
        if rest and (path / f"{rest[0]}.py").is_file():
            path /= f"{rest.pop(0)}.py"
        source = path if path.is_file() else path / "__init__.py"
        if rest and not re.search(rf"\b{rest[0]}\b", source.read_text()):
            wrong.append(each)
    assert wrong == []


def test_the_paths_in_the_design_exist():
    text = (ROOT / "docs" / "design.md").read_text()
    for package in ("loops", "federated", "runs"):  # whose docstrings continue the page
        text += (ROOT / "quorate" / package / "__init__.py").read_text()
    folders = "|".join(path.name for path in (ROOT / "quorate").iterdir() if (path / "__init__.py").is_file())
    paths = re.findall(rf"`((?:{folders})/[\w/]*(?:\.py|\.html|/))`", text)
    assert len(paths) > 100
    assert [path for path in paths if not (ROOT / "quorate" / path).exists()] == []
