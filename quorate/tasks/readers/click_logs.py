"""Click logs with hashed features: Criteo's CSV, and one-hot rows in LIBSVM's format as iPinYou has them.

Source: Criteo's Display Advertising Challenge, 2014; Liao, Peng, Liu and Shen, "iPinYou global RTB bidding algorithm
competition dataset", ADKDD 2014.
"""

from __future__ import annotations

import math
import re
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, LIMIT, require_all_columns
from quorate.tasks.readers.hashing import feature_row, require_bits
from quorate.tasks.readers.lines import bad_line, excerpt, read_lines
from quorate.tasks.readers.tables import bad_cell, plain_number, read_table

COUNTS = [f"I{number}" for number in range(1, 14)]
CATEGORIES = [f"C{number}" for number in range(1, 27)]
HEADER = ["Id", "Label", *COUNTS, *CATEGORIES]
COUNT = re.compile(r"(-?\d{1,18})?", re.ASCII)
CATEGORY = re.compile(r"([0-9a-f]{8})?")
ONE = re.compile(r"(\d{1,18}):1", re.ASCII)
MAX_FIELDS = 1000

Sample = tuple[int, str, list[tuple[str, str]]]  # line number, label, (field, value) of each feature


def read_criteo(path: Path, bits: int) -> tuple[Tensor, Tensor]:
    """Read Criteo's click log: CSV with the header `Id,Label,I1,...,I13,C1,...,C26`.

    A missing value is a feature of its own. An integer above 2 is rounded to floor(log(count)^2).

    Args:
        path: the file; may be gzipped, `.gz`.
        bits: features are hashed into 2**bits rows.

    Returns:
        x: (n, 39), int64, below 2**bits.
        y: (n,), float32, 1 for a click and 0 for none.

    Raises:
        RecipeError: if bits is out of range.
        DataError: if the file is missing, truncated or empty, or a line is invalid.

    Source:
        The rounding: Juan, Zhuang and Chin, "3 Idiots' approach for Display Advertising Challenge", 2014, the winners'
        own account.
    """
    return _hash_samples(path, _parse_criteo(path), bits)


def read_one_hot(path: Path, bits: int) -> tuple[Tensor, Tensor]:
    """Read rows `label index:1 index:1 ...`, all with the same number of features.

    Args:
        path: the file; may be gzipped, `.gz`.
        bits: features are hashed into 2**bits rows; index 7 is the feature `7=1`.

    Returns:
        x: (n, fields), int64, below 2**bits.
        y: (n,), float32, 1 for a click and 0 for none.

    Raises:
        RecipeError: if bits is out of range.
        DataError: if the file is missing, truncated or empty, or a line is invalid.
    """
    return _hash_samples(path, _parse_one_hot(path), bits)


def _parse_criteo(path: Path) -> Iterator[Sample]:
    """Yield (line number, label, features) for each validated row of Criteo's CSV."""
    for number, cells in read_table(path, HEADER, header="Id,Label,I1,...,I13,C1,...,C26"):
        numbers, categories = cells[: 2 + len(COUNTS)], cells[2 + len(COUNTS) :]
        for place, (name, cell) in enumerate(zip(HEADER, numbers, strict=False)):
            if not COUNT.fullmatch(cell) or (place == 0 and not cell):
                numbers[place] = plain_number(cell)
                if not COUNT.fullmatch(numbers[place]) or not cell:
                    raise bad_cell(path, number, name, cell, "whole number")
        _, label, *counts = numbers
        for name, cell in zip(CATEGORIES, categories, strict=True):
            if not CATEGORY.fullmatch(cell):
                raise bad_line(path, number, f"has {excerpt(cell)} as `{name}`, which is not 8 hexadecimal digits")
        features = [(name, _bucketize_count(cell)) for name, cell in zip(COUNTS, counts, strict=True)]
        yield number, label, features + list(zip(CATEGORIES, categories, strict=True))


def _bucketize_count(cell: str) -> str:
    """Replace an integer above 2 by a bucket label with the floor of its squared logarithm; keep other cells."""
    return f"log {math.floor(math.log(int(cell)) ** 2)}" if cell and int(cell) > 2 else cell


def _parse_one_hot(path: Path) -> Iterator[Sample]:
    """Yield (line number, label, features) for each validated line `label index:1 ...`."""
    require_all_columns(path)
    fields = None
    for number, text in read_lines(path):
        if not text.strip():
            continue
        label, *tokens = text.split()
        fields = len(tokens) if fields is None else fields
        if not 1 <= len(tokens) <= MAX_FIELDS:
            raise bad_line(path, number, f"has {len(tokens)} features; 1 ... {MAX_FIELDS} are supported")
        if len(tokens) != fields:
            raise bad_line(path, number, f"has {len(tokens)} features instead of {fields}: {excerpt(text)}")
        features = []
        for token in tokens:
            one = ONE.fullmatch(token)
            if one is None:
                raise bad_line(path, number, f"has the feature {excerpt(token)}, which is not of the form `index:1`")
            features.append((one[1], "1"))
        yield number, label, features


def _hash_samples(path: Path, samples: Iterable[Sample], bits: int) -> tuple[Tensor, Tensor]:
    """Hash the samples' features into 2**bits rows, and return the row indices (n, fields) and labels (n,)."""
    require_bits(bits)
    rows: dict[tuple[str, str], int] = {}
    x, y, fields = array("q"), array("f"), 1
    for number, label, features in samples:
        if label not in ("0", "1"):
            raise bad_line(path, number, f"has the label {excerpt(label)}, not 0 or 1")
        fields = len(features)
        if (len(x) + fields) * x.itemsize > LIMIT:
            raise DataError(f"`{path}` holds samples of more than {LIMIT} bytes", "split the file")
        for feature in features:
            if feature not in rows:
                rows[feature] = feature_row(*feature, bits)
            x.append(rows[feature])
        y.append(float(label))
    if not y:
        raise DataError(f"`{path}` has no samples", DAMAGED)
    return torch.frombuffer(x, dtype=torch.int64).view(-1, fields), torch.frombuffer(y, dtype=torch.float32)
