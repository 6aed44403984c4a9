"""Ratings in the format of MovieLens."""

from __future__ import annotations

from quorate.tasks.readers.ratings import HEADER

FILE = "movielens/ratings.csv"


def write(folder, *rows):
    """Write ratings (user, movie, stars, time)."""
    (folder / "movielens").mkdir(exist_ok=True)
    (folder / FILE).write_text("\n".join([HEADER, *(",".join(map(str, row)) for row in rows)]) + "\n")
    return folder
