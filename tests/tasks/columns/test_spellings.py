"""Spellings of categories, and markers of missing values that are categories."""

import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns.description import site_file
from quorate.tasks.columns.spellings import find_similar
from quorate.tasks.table import table
from quorate.tasks.text import text
from tests.tasks.columns.sample_columns import columns, repeated


def write(path, **cells):
    rows = [",".join(map(str, row)) for row in zip(*cells.values(), strict=True)]
    path.write_text("\n".join([",".join(cells), *rows]), encoding="utf-8")
    return path


def load(folder, labels, **settings):
    write(folder / "t.csv", x=[row / 8 for row in range(len(labels))], y=labels)
    return table(file="t.csv", target="y", data=folder, recipe_folder=folder, **settings)


def classes(task):
    return task.settled["features"][-1]["categories"]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["None", "Mild", "Severe"], ["None", "Mild", "Severe"]),
        (["nil", "trace", ""], ["nil", "trace", None]),
        (["NA", "EU", "APAC"], ["NA", "EU", "APAC"]),
        (["Na", "Cl", "NA"], ["Na", "Cl", None]),
        (["-", "+", "++"], ["-", "+", "++"]),
        (["NA", "east", "west"], [None, "east", "west"]),
        (["NA", "M", "F"], [None, "M", "F"]),
        (["None", "True", "False"], [None, "True", "False"]),
        (["None", "1.5", "2"], [None, 1.5, 2]),
    ],
)
def test_the_other_cells_show_whether_a_marker_is_a_category(tmp_path, cells, expected):
    assert columns(tmp_path, {"a": repeated(*cells), "b": repeated("x")})["a"].values.to_list()[:3] == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"missing": ("None",)}, [None, None, "a"]),
        ({"not_missing": ("null",)}, ["None", "null", "a"]),
        ({"values": {"null": "b", "a": "a"}}, [None, "b", "a"]),
    ],
)
def test_an_owner_says_what_a_marker_means(tmp_path, settings, expected):
    found = columns(tmp_path, {"a": repeated("None", "null", "a"), "b": repeated("x")}, a=settings)
    assert found["a"].values.to_list()[:3] == expected


@pytest.mark.slow
@pytest.mark.parametrize("marker", ["null", "NA", "nan", "N/A"])
@pytest.mark.parametrize("others", [("down", "up"), ("1", "2")])
def test_a_frequent_marker_in_a_target_is_refused_until_it_is_explained(tmp_path, marker, others):
    labels = repeated(marker, *others)
    with pytest.raises(DataError, match=f"20 of 60 rows have `{marker}` as `y`") as error:
        load(tmp_path, labels)
    assert f'not_missing = ["{marker}"]' in error.value.hint
    listed = load(tmp_path, labels, categories={"y": [marker, *others]})
    assert len(listed.train) + len(listed.test) == 60
    for setting, expected in (("not_missing", {marker, *others}), ("missing", set(others))):
        (tmp_path / "site.toml").write_text(f'[columns.y]\n{setting} = ["{marker}"]')
        assert set(classes(load(tmp_path, labels))) == expected


def test_a_rare_marker_in_a_target_is_noted(tmp_path):
    task = load(tmp_path, [*repeated("a", "b"), "NA"])
    assert classes(task) == ["a", "b"]
    assert task.notes[0].startswith('`y`: read `NA` as a missing value; if it is a class, write not_missing = ["NA"]')


@pytest.mark.integration
@pytest.mark.parametrize("cells", [("None", "Mild"), ("NA", "EU"), ("x", ""), ("1_a", "2_b"), ("1.50", "big", "small")])
def test_a_single_new_row_is_encoded_as_in_the_training(tmp_path, cells):
    write(tmp_path / "t.csv", a=repeated(*cells), b=repeated(1, 2), y=repeated("p", "q", "r", "s"))
    task = table(file="t.csv", test_file="t.csv", target="y", data=tmp_path, recipe_folder=tmp_path)
    assert task.settled["features"][0]["categories"] == sorted(filter(None, cells))
    assert torch.equal(task.read_rows(write(tmp_path / "new.csv", a=cells[:1], b=[1])).x, task.train.x[:1])


ODD = ["te\u0301rm", "t\u00e9rm.", "T\u00c9RM", "t\u00e9rm\u200b", "t\u00e9rm\u00a0;"]


@pytest.mark.slow
@pytest.mark.parametrize("odd", ODD)
def test_spelling_variant_does_not_create_a_new_class(tmp_path, odd):
    labels = [*repeated("t\u00e9rm", "early"), odd]
    write(tmp_path / "t.csv", x=[row / 8 for row in range(61)], y=labels)
    write(tmp_path / "u.csv", x=[0.5, 1.5], y=[odd, "early"])
    given = {"target": "y", "data": tmp_path, "recipe_folder": tmp_path}
    for task in (
        table(file="t.csv", test_file="u.csv", **given),
        table(file="*.csv", **given),
        text(file="t.csv", column="x", **given),
    ):
        assert classes(task) == ["early", "t\u00e9rm"]
        assert f"`y`: read `{odd}` as `t\u00e9rm`" in task.notes[0]


def test_described_categories_keep_their_capitals_with_a_note(tmp_path):
    found = columns(tmp_path, {"a": repeated("Yes", "Yes", "yes"), "b": repeated("x", "y")})
    assert site_file(found.values(), {}) == {"columns": {"a": {}, "b": {"kind": "category"}}}
    (tmp_path / "site.toml").write_text('[columns.y]\nkind = "category"')
    task = load(tmp_path, repeated("Aa", "aa"))
    assert classes(task) == ["Aa", "aa"]
    assert "`Aa` and `aa` are two classes; if they are one, write values =" in task.notes[0]


def test_similar_classes_are_found():
    assert find_similar(["non-smoker", "smoker", "non smoker"]) == ("non-smoker", "non smoker")
    assert find_similar(["cafe", "caf\u00e9"]) == ("cafe", "caf\u00e9")
    assert find_similar(["A", "A-", "A+", "<5", ">5", "1.5", "15", "-1", "1"]) is None
