"""A person's rows stay together, or the run stops; a column that only looks like ids stops nothing."""

from dataclasses import replace

import numpy as np
import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.core.release_rules import RULES_OF_0_9
from quorate.tasks.columns.counting import own_columns
from tests.tasks.tabular.tables import build_recipe, draw_patients, list_marks, list_warnings, load

pytestmark = pytest.mark.integration
FRAME = draw_patients(200, visits=4)
VISITS = pl.int_range(200) // 4
CHANCE = pl.Series(np.random.default_rng(0).integers(0, 40, 200))


def rename_ids(name, values):
    return FRAME.drop("patient").with_columns(values.alias(name))


@pytest.mark.parametrize(("name", "values"), [("patient_id", VISITS + 1000), ("MRN", VISITS * 7 % 50), ("id", VISITS)])
def test_a_column_that_names_people_becomes_the_group(tmp_path, name, values):
    task = load(tmp_path, rename_ids(name, values))
    assert task.settled["group"] == name
    assert [each.name for each in task.records.schema.predictors] == ["mark", "age", "ward"]
    assert not list_warnings(task)
    is_tested = FRAME["mark"].is_in(list_marks(task.records.test))
    assert is_tested.sum() == 40
    assert set(FRAME["patient"].filter(is_tested)).isdisjoint(FRAME["patient"].filter(~is_tested))
    assert list_marks(load(tmp_path, group=name).records.test) == list_marks(task.records.test)


@pytest.mark.parametrize(
    ("name", "values"),
    [("who", pl.format("AB{}", VISITS + 100)), ("akte", VISITS * 3), ("animal_id", VISITS), ("subject", VISITS)],
)
def test_other_ids_with_similar_rows_need_a_decision(tmp_path, name, values):
    with pytest.raises(DataError, match=f'group = "{name}" in .* independent_rows = true'):
        load(tmp_path, rename_ids(name, values))
    assert load(tmp_path, group=name).records.schema.has_groups
    assert not load(tmp_path, independent_rows=True).records.schema.has_groups


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("row_id", pl.int_range(200)),
        ("ward_id", VISITS % 6),
        ("body_mass_index", pl.int_range(200) // 7),
        ("room_id", CHANCE),
        ("pt", CHANCE + 60),
        ("diagnosis", pl.format("E{}", CHANCE + 100)),
        ("PID", CHANCE % 4 + 3 * (pl.col("sick") == "yes")),
    ],
)
def test_columns_that_are_no_ids_of_people_stop_nothing(tmp_path, name, values):
    assert not load(tmp_path, rename_ids(name, values)).records.schema.has_groups


def test_a_listed_predictor_is_no_id(tmp_path):
    assert not load(tmp_path, rename_ids("store_id", VISITS), predictors=["age", "store_id"]).records.schema.has_groups


def test_test_rows_of_known_people_need_a_decision(tmp_path):
    draw_patients(50).write_csv(tmp_path / "test.csv")
    with pytest.raises(DataError, match="`test_file` has values that `file` has"):
        load(tmp_path, draw_patients(100), test_file="test.csv")


def test_owners_that_are_people_need_a_decision(tmp_path):
    with pytest.raises(DataError, match=r'group = "patient" in \[task\] instead of `owner`'):
        load(tmp_path, FRAME, owner="patient")
    load(tmp_path, owner="patient", independent_rows=True)
    for name in ("clinic", "client_id"):
        load(tmp_path, FRAME.rename({"patient": name}), owner=name)


def test_a_real_site_stops_before_it_describes_its_columns(tmp_path):
    FRAME.write_csv(tmp_path / "t.csv")
    with pytest.raises(DataError, match='group = "patient"'):
        own_columns(build_recipe(tmp_path).tables["task"], tmp_path, tmp_path)


def test_a_run_of_an_earlier_release_keeps_its_split_by_rows(tmp_path):
    by_rows = load(tmp_path, FRAME, independent_rows=True)
    stored = replace(build_recipe(tmp_path), run_rules=RULES_OF_0_9).task(tmp_path)
    assert stored.test.y.tolist() == by_rows.test.y.tolist()
    assert not stored.records.schema.has_groups
