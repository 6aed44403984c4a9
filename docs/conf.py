"""The site, which Sphinx makes of the README and all pages in `docs/`: `make docs`.

The project's folder is the source, so that links between pages are the same as on GitHub.
"""

from __future__ import annotations

import re
from pathlib import Path

NAVIGATION = {
    "Start": ["quickstart", "gallery"],
    "Tutorials": [
        "tutorials/distant-machines",
        "tutorials/four-hospitals",
        "tutorials/verify-unseen",
        "tutorials/write-a-codec",
        "tutorials/write-a-program",
    ],
    "Concepts": ["concepts", "trust", "glossary"],
    "Guides: data and models": ["notebooks", "tables", "models", "clicks", "language-models", "language-serving"],
    "Guides: your own script": ["own-loop", "frameworks", "rented-machines", "tools"],
    "Guides: methods": ["recipes", "choosing", "comparing"],
    "Guides: slow or small machines": ["machines", "compression", "parallel", "edge-serving"],
    "Guides: federations": ["federated", "client-code", "vertical", "sites", "studies", "formulas", "survival"],
    "Guides: privacy": ["privacy", "disclosure", "privacy-audit", "private-prediction"],
    "Guides: untrusted workers": ["volunteers", "robustness", "proofs", "audits", "encrypted-proofs"],
    "Guides: problems": ["troubleshooting", "self-check", "memory"],
    "Guides: other": [],
    "Reference": [
        *("reference/recipes", "reference/commands", "reference/python", "reference/files", "reference/forms"),
        *("details", "methods", "architectures", "limits", "upgrading"),
    ],
    "Project": ["benchmarks", "design", "../SECURITY", "../CONTRIBUTING", "../CHANGELOG"],
}
"""Pages by section. Unlisted pages go into the section with an empty list, in the README's order."""

ROOT = Path(__file__).resolve().parents[1]
_NEW = next(section for section, pages in NAVIGATION.items() if not pages)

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
highlight_language = "none"  # blocks without a language show output
nitpicky = True
smartquotes = False  # they would spoil the values of settings


def toctrees() -> str:
    """Return the navigation, in the syntax of MyST."""
    found = {path.relative_to(ROOT).with_suffix("").as_posix() for path in (ROOT / "docs").glob("*.md")}
    listed = {section: [_document(page) for page in pages] for section, pages in NAVIGATION.items()}
    linked = re.findall(r"\]\((docs/[\w-]+)\.md", (ROOT / "README.md").read_text(encoding="utf-8"))
    new = found - {page for pages in listed.values() for page in pages}
    listed[_NEW] = sorted(new, key=lambda page: (linked.index(page) if page in linked else len(linked), page))
    blocks = []
    for section, pages in listed.items():
        there = [page for page in pages if (ROOT / f"{page}.md").is_file()]
        if there:
            blocks.append("\n".join(["```{toctree}", ":hidden:", f":caption: {section}", "", *there, "```"]))
    return "\n\n".join(blocks)


def _document(page: str) -> str:
    return page.removeprefix("../") if page.startswith("../") else f"docs/{page}"


def _read(app, name: str, source: list[str]) -> None:
    """Add what only the site needs: the navigation, and the pages below an index."""
    if name == root_doc:
        source[0] += f"\n\n{toctrees()}\n"
    elif name in ("docs/reference/recipes", "docs/details", "docs/benchmarks"):
        source[0] += f"\n\n```{{toctree}}\n:hidden:\n:glob:\n\n{Path(name).name}/*\n```\n"


def _finish(app, error: Exception | None) -> None:
    """Lead from the folder's address to the start page."""
    if error is None:
        start = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html"><title>{project}</title>'
        Path(app.outdir, "index.html").write_text(f'{start}<a href="{root_doc}.html">{project}</a>\n', encoding="utf-8")


def setup(app) -> None:
    """Connect the functions above to Sphinx."""
    app.connect("source-read", _read)
    app.connect("build-finished", _finish)
