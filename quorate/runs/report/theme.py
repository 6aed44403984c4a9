"""The style of all pages: a style sheet and the script that draws the charts, for light, dark and narrow screens."""

from __future__ import annotations

import json
import re
from pathlib import Path

DARK = {
    "#ffffff": "#1d2229",
    "#f4f5f7": "#14181d",
    "#1d2229": "#e6e9ee",
    "#30363f": "#d5dae1",
    "#4a525d": "#b9c0ca",
    "#59616d": "#a4acb8",
    "#8a919b": "#8a919b",
    "#555b66": "#a9b1bc",
    "#dfe2e7": "#343b45",
    "#e8eaee": "#2b313a",
    "#d4d8de": "#3b434e",
    "#c9ced6": "#4d5663",
    "#fdecea": "#3d2321",
    "#e0a39d": "#7d423b",
    "#fff6dd": "#3a3219",
    "#e3cd8b": "#7a6931",
    "#e6f5ef": "#173529",
    "#9fd0bd": "#2f6b54",
    "#00664a": "#6fd3ae",
    "#b3341b": "#ff9a80",
    "#0072b2": "#4aa8e0",
    "#7b4ea3": "#b58fd8",
    "#8c6d31": "#c9a65c",
    "#b2182b": "#ee6b79",
    "#f5f0d0": "#4a4a35",
}
"""The dark-mode replacement of each colour; colours that are not listed suit both modes."""


def use_theme_colours(style: str) -> str:
    """Replace the colours of `DARK` in a style sheet with CSS variables that follow the light or dark mode."""
    return re.sub("|".join(DARK), lambda found: f"var(--{found[0][1:]})", style)


def _css_colour_variables(dark: bool) -> str:
    return " ".join(f"--{name[1:]}: {DARK[name] if dark else name};" for name in DARK)


_STYLE, _STUDY_STYLE, _SCRIPT = (
    (Path(__file__).with_name("templates") / name).read_text(encoding="utf-8")
    for name in ("page.css", "study.css", "page.js")
)
STYLE = (
    f":root {{ color-scheme: light dark; {_css_colour_variables(dark=False)} }}\n"
    f"@media screen and (prefers-color-scheme: dark) {{ :root {{ {_css_colour_variables(dark=True)} }} }}"
    f"\n{use_theme_colours(_STYLE)}"
)
STUDY_STYLE = use_theme_colours(_STUDY_STYLE) + "".join(
    f'.study [{paint}="{colour}"] {{ {paint}: {use_theme_colours(colour)}; }}\n'
    for colour in DARK
    for paint in ("fill", "stroke")
)
"""The additional style of a page with a study. Its figures keep light colours in attributes, for the saved files."""
SCRIPT = f"const DARK = {json.dumps(DARK)};\n{_SCRIPT}"
