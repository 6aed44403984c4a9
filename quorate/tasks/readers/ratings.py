"""Ratings in the format of MovieLens: CSV with the header `userId,movieId,rating,timestamp`.

Source: Harper and Konstan, "The MovieLens datasets: history and context", ACM TiiS 5(4), 2015; the README of
ml-latest-small.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.readers import DAMAGED, LIMIT
from quorate.tasks.readers.lines import bad_line
from quorate.tasks.readers.tables import bad_cell, plain_number, read_table

HEADER = "userId,movieId,rating,timestamp"
ROW = re.compile(r"(\d{1,18}),(\d{1,18}),(\d{1,3}(?:\.\d{1,6})?),(\d{1,18})", re.ASCII)
LOWEST, HIGHEST = 0.5, 5.0  # stars
ROW_BYTES = 32  # in memory


class Ratings(NamedTuple):
    """Ratings, in the order of the file.

    Args:
        user: (n,), int64, ids.
        movie: (n,), int64, ids.
        rating: (n,), float64, stars in [0.5, 5].
        time: (n,), int64, seconds since 1970.
    """

    user: Tensor
    movie: Tensor
    rating: Tensor
    time: Tensor


def read_ratings(path: Path) -> Ratings:
    """Read a file of ratings.

    Raises:
        DataError: if the file is missing, truncated or empty, or a line is invalid.
    """
    user, movie, rating, time = array("q"), array("q"), array("d"), array("q")
    for number, cells in read_table(path, HEADER.split(","), header=HEADER, decimals=("rating",)):
        row = ROW.fullmatch(",".join(cells)) or ROW.fullmatch(",".join(map(plain_number, cells)))
        if row is None:
            raise _invalid_row_error(path, number, cells)
        if number > LIMIT // ROW_BYTES:
            raise DataError(f"`{path}` has more than {LIMIT // ROW_BYTES} ratings", "split the file")
        stars = float(row[3])
        if not LOWEST <= stars <= HIGHEST:
            raise bad_line(path, number, f"has a rating of {row[3]} stars, not in {LOWEST} ... {HIGHEST}")
        user.append(int(row[1]))
        movie.append(int(row[2]))
        rating.append(stars)
        time.append(int(row[4]))
    if not user:
        raise DataError(f"`{path}` has no ratings", DAMAGED)
    whole = [torch.frombuffer(each, dtype=torch.int64) for each in (user, movie, time)]
    return Ratings(whole[0], whole[1], torch.frombuffer(rating, dtype=torch.float64), whole[2])


def _invalid_row_error(path: Path, number: int, cells: Sequence[str]) -> DataError:
    """Return a `DataError` that names the first invalid cell of a row."""
    forms = (r"\d{1,18}", r"\d{1,18}", r"\d{1,3}(\.\d{1,6})?", r"\d{1,18}")
    for name, cell, form in zip(HEADER.split(","), cells, forms, strict=True):
        if not re.fullmatch(form, plain_number(cell), re.ASCII):
            return bad_cell(path, number, name, cell, "number of stars" if name == "rating" else "whole number")
    raise AssertionError(cells)  # pragma: no cover - the four forms joined are ROW
