from datetime import date

import polars as pl
import pytest

from quorate.core.errors import QuorateError
from quorate.tasks.columns.counting import own_columns
from tests.tasks.tabular.tables import build_recipe, draw_patients, list_marks, load

FRAME = draw_patients().with_columns(
    seen=pl.date(2020, pl.int_range(100) % 12 + 1, 15), age=pl.when(pl.int_range(100) > 9).then("age")
)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ({"age": {"min": 40, "below": 70}}, pl.col("age").is_between(40, 70, "left")),
        ({"ward": ["East", "west"], "age": {"above": 30}}, (pl.col("ward") != "north") & (pl.col("age") > 30)),
        (
            {"ward": {"not": "east"}, "age": {"missing": False}},
            (pl.col("ward") != "east") & pl.col("age").is_not_null(),
        ),
        ({"seen": {"max": date(2020, 6, 15)}}, pl.col("seen").dt.month() <= 6),
    ],
)
def test_conditions_choose_the_rows_of_a_task_and_of_an_agreement(tmp_path, rows, expected):
    task, wanted = load(tmp_path, FRAME, rows=rows, model="linear", test=0), FRAME.filter(expected)["mark"].to_list()
    assert list_marks(task.records.train) == wanted
    assert (task.records.not_selected, task.l2) == ({0: 100 - len(wanted)}, 5 / len(wanted))
    recipe = build_recipe(tmp_path, rows=rows, group="patient", time="age")
    columns, _ = own_columns(recipe.tables["task"], tmp_path, tmp_path)
    assert (list(columns), columns["mark"].values.to_list()) == (["mark", "ward", "seen", "sick"], wanted)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"rows": {"age": {"least": 3}}}, "unknown condition `least`"),
        ({"rows": {"age": {"min": "__import__('os')"}}}, "needs a number or a date"),
        ({"rows": {"ward": {"min": 3}}}, "holds categories"),
        ({"rows": {"ward": "south"}}, "none of the 100 rows"),
        ({"rows": {"patient": "P0001"}, "group": "patient"}, "identifies people"),
        ({"predictors": ["age"], "time": "age"}, "can't be a predictor"),
        ({"predictors": ["patient"]}, "holds keys"),
        ({"predictors": ["aeg"]}, "no column `aeg`"),
        ({"time": "seen"}, "holds dates"),
        ({"event": "maybe"}, "not a class of `sick`"),
        ({"target": "ward", "threshold": 0.2}, "two classes"),
        ({"class_weights": {"yes": 0.0}}, "must be positive"),
    ],
)
def test_wrong_settings_are_refused(tmp_path, settings, message):
    with pytest.raises(QuorateError, match=message):
        load(tmp_path, FRAME, **settings)


def test_columns_that_are_no_predictors_may_be_invalid(tmp_path):
    frame = FRAME.with_columns(lab=pl.Series([str(each / 2) for each in range(99)] + ["<5"]))
    assert load(tmp_path, frame, predictors=["ward", "mark"]).train.x.shape == (80, 5)


@pytest.mark.integration
def test_a_target_is_read_as_its_owner_means(tmp_path):
    frame = FRAME.with_columns(sick=pl.Series(["250.0", "401.9", "428.0", "250.0"] * 25))
    assert any("if they are the codes" in note for note in load(tmp_path, frame).notes)
    assert len(load(tmp_path, categories={"sick": ["250.0", "401.9", "428.0"]}).records.schema.target.categories) == 3
    (tmp_path / "site.toml").write_text('[columns.sick]\nkind = "category"\n')
    assert load(tmp_path).records.schema.target.categories == ("250.0", "401.9", "428.0")
    codes = FRAME.with_columns(sick=pl.Series(["250.1", "250.10", "?", "250.1"] * 25))
    assert load(tmp_path, codes, test=0).train.y.bincount().tolist() == [50, 25]
    (tmp_path / "site.toml").write_text('[columns.sick]\nkind = "number"\n')
    assert load(tmp_path, FRAME.with_columns(sick=pl.int_range(100) % 4)).train.y.is_floating_point()


@pytest.mark.integration
def test_files_without_a_header_are_named_and_may_write_whole_numbers_differently(tmp_path):
    for name, end in (("a", ".0"), ("b", "")):
        lines = (f"{row % 3}{end},{row % 2}{end},{row % 5 * 100}{end},{row % 4}\n" for row in range(40))
        (tmp_path / f"{name}.data").write_text("".join(lines))
    (tmp_path / "site.toml").write_text(
        'header = ["pain", "sex", "chol", "sick"]\n[columns]\npain.kind = "category"\nchol.missing = [0]\n'
        'sex.values = {0 = "f", 1 = "m"}\nsick.values = {0 = "no", 1 = "yes", 2 = "yes", 3 = "yes"}\n'
    )
    task = load(tmp_path, file="*.data", test=0)
    assert [each.categories for each in task.records.schema.predictors] == [("0", "1", "2"), ("f", "m"), ()]
    assert (task.train.x[:, -1].sum(), task.train.y.sum()) == (16, 60)
    (tmp_path / "new.csv").write_text("chol,sex,pain\n100,m,1\n")
    assert task.read_rows(tmp_path / "new.csv").x.tolist() == [task.train.x[1].tolist()]
