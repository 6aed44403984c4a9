"""Escape control characters in text for terminals and logs.

Names of columns, classes and sites, and error reasons from other machines, are written by other people. Unescaped, they
could clear the screen, overwrite a line, or reverse the text direction.
"""

from __future__ import annotations

import re

_CONTROLS = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f"  # C0 without tab and newline, DEL, and C1
    r"\u2028\u2029"  # separators of lines and paragraphs
    r"\u202a-\u202e\u2066-\u2069"  # embeddings, overrides and isolates of the writing direction
    r"\ud800-\udfff]"  # surrogates, which stand for arbitrary bytes
)


def escape_controls(text: str) -> str:
    """Return a text with its control characters written as in Python's literals; tabs and newlines stay."""
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def escape_line(text: str) -> str:
    """Escape control characters and newlines, so that no part of a text can pose as a separate line."""
    return escape_controls(text).replace("\n", r"\n")


def escape_paragraph(text: str) -> str:
    """Escape control characters, and indent all lines after the first."""
    return re.sub(r"\n(?!  )", "\n  ", escape_controls(text))
