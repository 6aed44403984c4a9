"""Unicode normalization of the characters that differ only in their width, or in how their accents are encoded.

East Asian keyboards type full-width letters, digits and signs, and macOS writes accents as characters of their own.
NFKC is applied to the full-width and half-width forms only, and NFC to the rest: NFKC would turn 10² into 102.

Source: Unicode Standard Annex #15, "Unicode Normalization Forms".
"""

from __future__ import annotations

import unicodedata
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import polars as pl

_OTHER_WIDTHS = ("\u3000", *map(chr, range(0xFF00, 0xFFF0)))  # a blank, and the block "Halfwidth and Fullwidth Forms"
_USUAL = {each: unicodedata.normalize("NFKC", each) for each in _OTHER_WIDTHS}
_TRANSLATION = str.maketrans(_USUAL)


def normalize_text(text: str) -> str:
    """Return a text with characters of the usual width, and with composed accents."""
    if text.isascii():
        return text
    return unicodedata.normalize("NFC", text.translate(_TRANSLATION))


def normalize_texts(texts: pl.Series) -> pl.Series:
    """Apply `normalize_text` to strings (n,)."""
    if not texts.str.contains(r"[^\x00-\x7f]").any():
        return texts
    return texts.str.replace_many(_USUAL).str.normalize("NFC")
