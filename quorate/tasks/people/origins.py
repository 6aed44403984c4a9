"""The origins of samples: the people, or else the rows, documents or files, from which each sample comes.

Origins are a tensor (n, k), int64, with up to k ids for each of n samples. `NOBODY` pads shorter rows, and `UNKNOWN`
marks a row whose person is blank. Equal ids mean the same person in all files that one gate reads.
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
"""Common spellings of a missing value, with punctuation removed."""
_NUMBER = re.compile(r"\+?\d{1,40}([.,]\d{0,40})?(e[-+]?\d{1,2})?", re.ASCII)
_PUNCTUATION = re.compile(r"(?<!\d)[\W_]+|[\W_]+(?![\d\W_])")


def fold_person(text: str) -> str:
    """Normalize a person id so that all its spellings are equal; "" if it is blank.

    Case, accents, whitespace, punctuation that separates no digits, leading zeros and number notation are ignored.
    Mistaking two people for one errs on the safe side of both counts.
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
    from quorate.tasks.people.counting import count_people  # which only a site needs

    return count_people(origins.cpu().numpy())


def count_most_frequent(origins: Tensor) -> int:
    """Return the largest number of samples from one person, assuming all rows with a blank person are theirs, too."""
    ordered = origins.sort(dim=1).values
    is_first = torch.ones_like(ordered, dtype=torch.bool)
    is_first[:, 1:] = ordered[:, 1:] != ordered[:, :-1]
    has_unknown = (origins == UNKNOWN).any(dim=1)
    counts = ordered[is_first & (ordered >= 0) & ~has_unknown[:, None]].unique(return_counts=True)[1]
    return int(has_unknown.sum()) + (int(counts.max()) if len(counts) else 0)


def select_origins(origins: Tensor | None, positions: Tensor) -> Tensor | None:
    """Return the origins of the samples at `positions`; None if `origins` is None."""
    return None if origins is None else origins[positions]


def join_origins(parts: Sequence[Tensor | None]) -> Tensor | None:
    """Concatenate the origins of several sets of samples; None if any of them is unknown."""
    known = [each for each in parts if each is not None]
    return torch.cat(known) if known and len(known) == len(parts) else None
