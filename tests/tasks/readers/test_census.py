from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.tasks.readers import census
from quorate.tasks.readers.census import CATEGORIES, COLUMNS, read_census
from tests.tasks.readers.census_rows import ROW, UNKNOWN


def test_every_column_is_a_number_or_a_category():
    numbers = ("age", "fnlwgt", "education-num", "capital-gain", "capital-loss", "hours-per-week")
    assert sorted(COLUMNS) == sorted([*numbers, *CATEGORIES])
    assert all(len(set(values)) == len(values) for values in CATEGORIES.values())


@pytest.mark.parametrize("dress", ["{a}\n{b}\n", "{a}\n{b}\n\n", "|1x3 Cross validator\n{a}.\n{b}.\n\n"])
def test_reads_the_published_census_file_format(dress, tmp_path):
    (tmp_path / "a").write_text(dress.format(a=ROW, b=UNKNOWN))
    read = read_census(tmp_path / "a")
    assert read.label.tolist() == [0, 1]
    assert read.columns["age"].tolist() == [39, 25]
    assert read.columns["capital-loss"].tolist() == [0, 7]
    assert read.columns["workclass"].tolist() == [CATEGORIES["workclass"].index("State-gov"), -1]
    assert read.columns["native-country"].tolist() == [0, -1]
    assert list(read.columns) == list(COLUMNS)


@pytest.mark.parametrize("missing", ["", "NaN", "NA"])
def test_a_missing_category_may_be_an_empty_cell(missing, tmp_path):
    (tmp_path / "a").write_text(UNKNOWN.replace("?", missing) + "\n")
    assert read_census(tmp_path / "a").columns["workclass"].tolist() == [-1]


HOSTILE = {
    "nothing": ("", " has no rows"),
    "a comment only": ("|1x3 Cross validator\n", ": line 1 has 2 columns instead of 15: `|1x3 Cross validator`"),
    "another file": ("userId,movieId\n", ": line 1 has 2 columns instead of 15: `userId,movieId`"),
    "a column more": (f"{ROW}, 7\n", f": line 1 has 16 columns instead of 15: `{ROW[:40]}`"),
    "a second comment": (f"{ROW}\n|1x3\n", ": line 2 has 1 columns instead of 15: `|1x3`"),
    "a negative age": (f"-{ROW}\n", ": line 1 has `-39` as `age`, which is not a whole number"),
    "an unknown age": (ROW.replace("39", "?", 1) + "\n", ": line 1 has `?` as `age`, which is not a whole number"),
    "other digits": (
        ROW.replace("39", "\u0663", 1) + "\n",
        ": line 1 has `\u0663` as `age`, which is not a whole number",
    ),
    "an endless number": (f"{10**9}{ROW}\n", f": line 1 has `{10**9}39` as `age`, which is not a whole number"),
    "a new category": (ROW.replace("Male", "male") + "\n", ": line 1 has an unknown `sex`: `male`"),
    "another label": (ROW.replace("<=50K", "50K") + "\n", ": line 1 ends with `50K`, not with `<=50K` or `>50K`"),
    "no label": (ROW.replace("<=50K", "") + "\n", ": line 1 ends with nothing, not with `<=50K` or `>50K`"),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_an_invalid_file_is_refused(case, tmp_path):
    content, says = HOSTILE[case]
    (tmp_path / "a").write_text(content, encoding="utf-8")
    with pytest.raises(DataError) as error:
        read_census(tmp_path / "a")
    assert error.value.problem == f"`{tmp_path / 'a'}`{says}"
    assert error.value.hint


def test_more_rows_than_the_limit_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(census, "LIMIT", 300)
    (tmp_path / "a").write_text(f"{ROW}\n" * 3)
    with pytest.raises(DataError, match="has more than 2 rows"):
        read_census(tmp_path / "a")


@given(content=st.text("0159?, K<=>.|\n", max_size=60))
def test_noise_gives_a_data_error(content, tmp_path_factory):
    path = tmp_path_factory.mktemp("noise") / "a"
    path.write_text(content)
    with pytest.raises(DataError) as error:
        read_census(path)
    assert str(path) in error.value.problem
