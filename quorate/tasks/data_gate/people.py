"""The origins of samples: the people, or else the rows, documents or files, from which each one comes.

Origins are a tensor (n, k), int64, with up to k numbers for each of n samples. `NOBODY` fills up shorter rows, and
`UNKNOWN` stands for a row whose person is blank. Equal numbers mean the same person in all files that one gate reads.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from decimal import Decimal

import torch
from torch import Tensor

UNKNOWN, NOBODY = -1, -2
_BLANK = frozenset(["", "nan", "nat", "null", "none", "nil", "na", "ka", "div0", "value", "ref", "name", "num"])
"""How people and programs write a missing value, without punctuation."""
_NUMBER = re.compile(r"\+?\d{1,40}([.,]\d{0,40})?(e[-+]?\d{1,2})?", re.ASCII)
_PUNCTUATION = re.compile(r"(?<!\d)[\W_]+|[\W_]+(?![\d\W_])")


def fold_person(text: str) -> str:
    """Return the form that all spellings of a person's id share; "" if it is blank.

    Case, accents, blanks, punctuation that separates no digits, leading zeros and the notation of numbers don't count.
    To take two people for one errs on the safe side of both counts.
    """
    if text.isascii() and text.isdigit():
        return text.lstrip("0") or "0"
    letters = unicodedata.normalize("NFKD", text).casefold()
    plain = "".join(each for each in letters if not each.isspace() and unicodedata.category(each) not in ("Mn", "Cf"))
    if _NUMBER.fullmatch(plain):
        digits = format(Decimal(plain.replace(",", ".")), "f")
        return digits.rstrip("0").removesuffix(".") if "." in digits else digits
    plain = re.sub(r"(?<!\d)0+(?=\d)", "", _PUNCTUATION.sub("", plain))
    return "" if re.sub(r"\W", "", plain) in _BLANK else plain


def count_distinct(origins: Tensor) -> int:
    """Return the number of different people in some origins (n, k); blank ones don't count."""
    return len(origins[origins >= 0].unique())


def count_most_frequent(origins: Tensor) -> int:
    """Return the largest number of samples of one person, who may also be behind all rows with a blank person."""
    ordered = origins.sort(dim=1).values
    is_first = torch.ones_like(ordered, dtype=torch.bool)
    is_first[:, 1:] = ordered[:, 1:] != ordered[:, :-1]
    has_unknown = (origins == UNKNOWN).any(dim=1)
    counts = ordered[is_first & (ordered >= 0) & ~has_unknown[:, None]].unique(return_counts=True)[1]
    return int(has_unknown.sum()) + (int(counts.max()) if len(counts) else 0)


def select_origins(origins: Tensor | None, positions: Tensor) -> Tensor | None:
    """Return the origins of some samples; None if those of all are not known."""
    return None if origins is None else origins[positions]


def join_origins(parts: Sequence[Tensor | None]) -> Tensor | None:
    """Return the origins of several sets of samples, one after another; None if those of one are not known."""
    known = [each for each in parts if each is not None]
    return torch.cat(known) if known and len(known) == len(parts) else None
