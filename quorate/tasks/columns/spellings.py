"""Decides which spellings are the same category, and which missing-value markers are really categories."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection

import polars as pl

from quorate.core.unicode_forms import normalize_text, normalize_texts
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.data_gate.column_settings import is_yes_or_no
from quorate.tasks.readers.old_reading import is_old_reading

_INVISIBLE = re.compile("[\u00ad\u200b\u200e\u200f\u2060\ufeff]")
_WHOLE = re.compile(r"^(-?\d+)\.0$")
_SHOWN = 3  # spellings in a note


def normalize_cell(text: str) -> str:
    """Return a cell as it is compared and parsed; see `quorate.core.unicode_forms`."""
    return text if began_before_0_10() else normalize_text(text)


def normalize_cells(text: pl.Series) -> pl.Series:
    """Apply `normalize_cell` to strings (n,), or to an Enum of them."""
    if began_before_0_10():
        return text
    if not isinstance(text.dtype, pl.Enum):
        return normalize_texts(text)
    names = normalize_texts(text.dtype.categories)
    if names.equals(text.dtype.categories):
        return text
    return names.cast(pl.Enum(names.unique(maintain_order=True))).gather(text.to_physical()).alias(text.name)


def is_among(text: pl.Series, names: Collection[str]) -> pl.Series:
    """Return a mask (n,) of the cells that equal one of the names, if both are normalized."""
    return normalize_cells(text).is_in(list(map(normalize_cell, names))).fill_null(False)


def fold_invisible(text: str) -> str:
    """Normalize whitespace, zero-width characters, the width of letters, and the encoding of accents in a text."""
    return " ".join(unicodedata.normalize("NFC", normalize_cell(_INVISIBLE.sub("", text))).split())


def fold_spelling(text: str) -> str:
    """Return a category's canonical spelling, which ignores case and a final `.`, `,` or `;`."""
    if is_old_reading():
        return " ".join(text.casefold().split())
    plain = fold_invisible(text.casefold())
    return _WHOLE.sub(r"\1", plain.rstrip(".,; ") or plain)


def merge_spellings(text: pl.Series, exact: bool = False) -> tuple[pl.Series, str]:
    """Replace each category (n,) by its most frequent spelling; also return a note on the replacements, or "".

    Args:
        exact: Whether to merge only invisible differences, so that `a` and `A` stay distinct.
    """
    counts = text.drop_nulls().rename("name").value_counts().rows()
    usual, spellings = dict[str, str](), dict[str, str]()
    for name, _ in sorted(counts, key=lambda each: (-each[1], len(each[0]), each[0])):
        spelling = usual.setdefault(fold_invisible(name) if exact else fold_spelling(name), name)
        if spelling != name:
            spellings[name] = spelling
    if not spellings:
        return text, ""
    shown = [f"`{name}` as `{spelling}`" for name, spelling in sorted(spellings.items())[:_SHOWN]]
    return text.replace(spellings), f"read {', '.join(shown)}{', ...' * (len(spellings) > _SHOWN)}"


def find_similar(names: Collection[str]) -> tuple[str, str] | None:
    """Return two categories that differ only in capitals, accents, blanks or punctuation; None if there are none."""
    seen = dict[str, str]()
    for name in names:
        plain = unicodedata.normalize("NFKD", name.casefold())
        # Signs make grades and ranges differ, as in `A-` and `<5`, and so do marks between digits.
        plain = re.sub(r"[\u0300-\u036f]|(?<!\d)[\s_.,;:!'\"`\u2019]|[.,;:!]$|(?<=[^\W\d])-(?=[^\W\d])", "", plain)
        if plain and (other := seen.setdefault(plain, name)) != name:
            return other, name
    return None


def is_category(marker: str, others: Collection[str]) -> bool:
    """Return whether a usual missing-value marker is really a category, judging by the column's other texts.

    Examples: `None` alongside `Mild`, `NA` alongside `EU`, `Na` alongside `Cl`, `-` alongside `+`, and names such as
    `Nat`.
    """
    marker = normalize_cell(marker)
    others = list(map(normalize_cell, others))
    if others and all(map(is_yes_or_no, others)):
        return False
    if marker.lower() in ("none", "nil") or marker in ("Na", "Nan", "Nat", "NAT"):
        return bool(others)
    if marker in ("NA", "na"):
        codes = [each for each in others if re.fullmatch("[A-Z]{2}" if marker == "NA" else "[a-z]{2}", each)]
        return bool(codes) and all(len(each) <= 5 and each.isupper() == marker.isupper() for each in others)
    return marker in ("-", "--") and "+" in others
