"""The site, which Sphinx makes of the README and all pages in `docs/`: `make docs`.

The project's folder is the source, so that links between pages are the same as on GitHub.
"""

from __future__ import annotations

import re
from pathlib import Path

NAVIGATION = {
    "How do I start?": ["quickstart", "concepts", "tutorials/write-a-program", "tutorials/write-a-codec", "gallery"],
    "How do I train on my data?": [
        "notebooks",
        "tables",
        "models",
        "clicks",
        "language-models",
        "architectures",
    ],
    "How do I keep my own script?": ["own-loop", "frameworks", "rented-machines", "tools"],
    "Which method should I use?": ["recipes", "choosing", "comparing"],
    "What if something fails?": ["troubleshooting", "self-check", "memory", "limits"],
    "What if my machines are slow or small?": ["machines", "compression", "parallel", "placement"],
    "What if the data must stay where it is?": [
        "federated",
        "studies",
        "formulas",
        "survival",
        "sites",
        "disclosure",
        "own-training",
        "vertical",
        "privacy",
        "privacy-audit",
        "private-prediction",
    ],
    "Whom do I have to trust?": ["trust", "volunteers", "robustness", "proofs", "encrypted-proofs", "../SECURITY"],
    "What else is there?": [],
    "What does this name mean?": [
        *("glossary", "methods"),
        *("reference/recipes", "reference/commands", "reference/python", "reference/files", "reference/forms"),
    ],
    "How good is it, and how is it made?": ["benchmarks", "design", "../CONTRIBUTING", "../CHANGELOG"],
}
"""Pages by the reader's question. Unlisted pages go under the question with an empty list, in the README's order."""

ROOT = Path(__file__).resolve().parents[1]
_NEW = next(question for question, pages in NAVIGATION.items() if not pages)

project, author, copyright = "Quorate", "", ""
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md"]
exclude_patterns = [each.name for each in ROOT.iterdir() if each.name != "docs" and each.suffix != ".md"]
myst_heading_anchors = 6
html_theme = "furo"
html_static_path, html_css_files = ["site.css"], ["site.css"]
html_title = "Quorate"
html_copy_source = html_show_sphinx = html_show_copyright = False
html_theme_options = {"top_of_page_buttons": []}
nitpicky = True
smartquotes = False  # they would spoil the values of settings


def toctrees() -> str:
    """Return the navigation, in the syntax of MyST."""
    found = {path.relative_to(ROOT).with_suffix("").as_posix() for path in (ROOT / "docs").glob("*.md")}
    listed = {question: [_document(page) for page in pages] for question, pages in NAVIGATION.items()}
    linked = re.findall(r"\]\((docs/[\w-]+)\.md", (ROOT / "README.md").read_text(encoding="utf-8"))
    new = found - {page for pages in listed.values() for page in pages}
    listed[_NEW] = sorted(new, key=lambda page: (linked.index(page) if page in linked else len(linked), page))
    blocks = []
    for question, pages in listed.items():
        there = [page for page in pages if (ROOT / f"{page}.md").is_file()]
        if there:
            blocks.append("\n".join(["```{toctree}", ":hidden:", f":caption: {question}", "", *there, "```"]))
    return "\n\n".join(blocks)


def _document(page: str) -> str:
    return page.removeprefix("../") if page.startswith("../") else f"docs/{page}"


def _read(app, name: str, source: list[str]) -> None:
    """Add what only the site needs: the navigation, and the pages below those on recipes and benchmarks."""
    if name == root_doc:
        source[0] += f"\n\n{toctrees()}\n"
    elif name == "docs/reference/recipes":
        source[0] += "\n\n```{toctree}\n:hidden:\n:glob:\n\nrecipes/*\n```\n"
    elif name == "docs/benchmarks":
        source[0] += "\n\n```{toctree}\n:hidden:\n:glob:\n\nbenchmarks/*\n```\n"


def _finish(app, error: Exception | None) -> None:
    """Lead from the folder's address to the start page."""
    if error is None:
        start = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html"><title>{project}</title>'
        Path(app.outdir, "index.html").write_text(f'{start}<a href="{root_doc}.html">{project}</a>\n', encoding="utf-8")


def setup(app) -> None:
    """Connect the functions above to Sphinx."""
    app.connect("source-read", _read)
    app.connect("build-finished", _finish)
