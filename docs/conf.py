"""The site, which Sphinx makes of the README and all pages in `docs/`: `make docs`.

The project's folder is the source, so that links between pages are the same as on GitHub.
"""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def read_navigation() -> dict[str, list[str]]:
    """Return the pages that `index.md` lists, by section: paths relative to `docs/`, without a suffix."""
    sections = (ROOT / "docs" / "index.md").read_text(encoding="utf-8").split("\n## ")[1:]
    return {text.partition("\n")[0]: re.findall(r"\]\(([\w./-]+)\.md\)", text) for text in sections}


NAVIGATION = read_navigation()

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
    blocks = ["```{toctree}\n:hidden:\n\ndocs/index\n```"]
    for section, pages in NAVIGATION.items():
        documents = [_document(page) for page in pages]
        blocks.append("\n".join(["```{toctree}", ":hidden:", f":caption: {section}", "", *documents, "```"]))
    return "\n\n".join(blocks)


def _document(page: str) -> str:
    return page.removeprefix("../") if page.startswith("../") else f"docs/{page}"


def _read(app, name: str, source: list[str]) -> None:
    """Add what only the site needs: the navigation, and the pages below an index."""
    if name == root_doc:
        source[0] += f"\n\n{toctrees()}\n"
    elif name in ("docs/reference/recipes", "docs/benchmarks"):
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
