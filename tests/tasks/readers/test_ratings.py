from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.tasks.readers import ratings
from quorate.tasks.readers.ratings import HEADER, read_ratings

GOOD = f"{HEADER}\n1,31,2.5,1260759144\n7,1029,5,1260759179\n"


def test_reads_what_movielens_writes(tmp_path):
    (tmp_path / "a").write_text(GOOD)
    read = read_ratings(tmp_path / "a")
    assert read.user.tolist() == [1, 7]
    assert read.movie.tolist() == [31, 1029]
    assert read.rating.tolist() == [2.5, 5]
    assert read.time.tolist() == [1260759144, 1260759179]
    assert (read.user.dtype, read.rating.dtype) == (torch.int64, torch.float64)


HOSTILE = {
    "nothing": ("", " has no ratings"),
    "a header only": (f"{HEADER}\n", " has no ratings"),
    "another file": ("movieId,title,genres\n", f": line 1 must be `{HEADER}`, but is `movieId,title,genres`"),
    "the tabs of ml-100k": (
        "196\t242\t3\t881250949\n",
        f": line 1 must be `{HEADER}`, but is `196\\t242\\t3\\t881250949`",
    ),
    "a column less": (f"{GOOD}3,4,5.0\n", ": line 4 has 3 columns instead of 4: `3,4,5.0`"),
    "a column more": (f"{GOOD}3,4,5.0,6,7\n", ": line 4 has 5 columns instead of 4: `3,4,5.0,6,7`"),
    "no user": (f"{GOOD},4,5.0,6\n", ": line 4 has nothing as `userId`, which is not a whole number"),
    "a negative user": (f"{GOOD}-3,4,5.0,6\n", ": line 4 has `-3` as `userId`, which is not a whole number"),
    "other digits": (f"{GOOD}3,\u0664,5.0,6\n", ": line 4 has `\u0664` as `movieId`, which is not a whole number"),
    "a huge movie": (f"{GOOD}3,{10**18},5.0,6\n", f": line 4 has `{10**18}` as `movieId`, which is not a whole number"),
    "a text": (f"{GOOD}3,4,good,6\n", ": line 4 has `good` as `rating`, which is not a number of stars"),
    "nan": (f"{GOOD}3,4,nan,6\n", ": line 4 has `nan` as `rating`, which is not a number of stars"),
    "a power": (f"{GOOD}3,4,1e9,6\n", ": line 4 has `1e9` as `rating`, which is not a number of stars"),
    "too many stars": (f"{GOOD}3,4,5.5,6\n", ": line 4 has a rating of 5.5 stars, not in 0.5 ... 5.0"),
    "no star": (f"{GOOD}3,4,0,6\n", ": line 4 has a rating of 0 stars, not in 0.5 ... 5.0"),
    "a time with a fraction": (f"{GOOD}3,4,5,6.5\n", ": line 4 has `6.5` as `timestamp`, which is not a whole number"),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_an_invalid_file_is_refused(case, tmp_path):
    content, says = HOSTILE[case]
    (tmp_path / "a").write_text(content, encoding="utf-8")
    with pytest.raises(DataError) as error:
        read_ratings(tmp_path / "a")
    assert error.value.problem == f"`{tmp_path / 'a'}`{says}"
    assert error.value.hint


def test_more_ratings_than_the_limit_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(ratings, "LIMIT", 64)
    (tmp_path / "a").write_text(GOOD)
    with pytest.raises(DataError, match="has more than 2 ratings"):
        read_ratings(tmp_path / "a")


@given(content=st.text("0159,.-\n e", max_size=40))
@settings(deadline=None)
def test_noise_gives_a_data_error_or_ratings(content, tmp_path_factory):
    path = tmp_path_factory.mktemp("noise") / "a"
    path.write_text(f"{HEADER}\n{content}")
    try:
        assert len(set(map(len, read_ratings(path)))) == 1
        problem = f"none in {path}"
    except DataError as error:
        problem = error.problem
    assert str(path) in problem
