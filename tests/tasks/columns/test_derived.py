"""The derived inputs of numbers and dates: their values, their choice, and their agreement between sites."""

import datetime

import numpy as np
import polars as pl
import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.tasks.columns import ByName, counting, shared
from quorate.tasks.columns.derived_choice import Distribution, add_derived
from quorate.tasks.columns.encoding import Feature, inputs
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.trained import list_far_values
from quorate.tasks.tabular.derived_agreement import settle_derived
from tests.tasks.tabular.tables import draw_trips, encode, load


def choose(values, kind="number"):
    column = Distribution.from_values(np.asarray(values, dtype=float))
    return add_derived([Feature(name="a", kind=kind)], lambda _: column, len(values))[0]


@pytest.mark.parametrize("text", ["1899-12-31 23:59", "1969-12-29 00:00", "2024-02-29 06:00", "2100-07-04 13:20"])
def test_calendar_inputs_match_datetime(text):
    time = datetime.datetime.fromisoformat(text)
    days = (time - datetime.datetime(1970, 1, 1)) / datetime.timedelta(1)
    x, missing = encode(Feature(name="a", kind="date", season=1, hours=2, weekday=True), [days, np.nan])
    year = 2 * np.pi * time.timetuple().tm_yday / 365.25
    day = 2 * np.pi * (time.hour + time.minute / 60) / 24 * np.array([1, 2])
    assert x[1:3] / 0.7 == pytest.approx([np.sin(year), np.cos(year)], abs=0.04)
    assert x[3:7] / 0.7 == pytest.approx([*np.sin(day), *(np.cos(day) - 1)], abs=1e-5)
    assert x[7:].tolist() == np.eye(7)[time.weekday()].tolist()
    assert not missing.any()


def test_ramps_interpolate_between_knots():
    values = np.linspace(0, 20, 41)
    x = encode(Feature(name="a", kind="number", center=10, scale=2, knots=(-1, 1, 3)), values)
    assert x[:, 1] == pytest.approx(np.interp(values, [8, 12], [-0.25, 0.25]))
    assert x[:, 2] == pytest.approx(np.interp(values, [12, 16], [0, 0.5]))


def test_a_tail_is_nearly_linear_in_the_training_range_and_bounded_beyond():
    one, largest, far = encode(choose([0, 1, 2, -60]), [1, -60, 1e30])[:, 1]
    assert largest / one == pytest.approx(-60, rel=0.11)
    assert far / one < 4 * 60


@pytest.mark.parametrize(("day", "notes"), [(120.0, 0), (121.0, 1), (-121.0, 1)])
def test_dates_beyond_the_ramps_get_a_note(day, notes):
    feature = Feature(name="a", kind="date", scale=100, knots=(-1, 0, 1))
    assert len(list_far_values(ByName({"a": Column("a", "date", pl.Series([day]))}), [feature], {})) == notes


def test_inputs_begin_at_their_limits():
    assert [choose([0, each]).reach for each in (3, 3.1)] == [None, 8]
    assert [len(choose(range(rows)).knots) for rows in (199, 200, 5000)] == [0, 6, 17]
    assert [choose([0, 1, each]).reach for each in (1.25, 1.3)] == [None, 8]
    assert [choose(np.linspace(0, 2, rows)).reach for rows in (199, 200)] == [8, None]
    assert choose([0, 1] * 200).knots == ()
    assert [choose([0, days], "date").season for days in (299, 300)] == [0, 1]
    assert [choose([0, days], "date").weekday for days in (6, 7, 8)] == [False, False, True]
    assert [choose([0, days], "date").hours for days in (1, 1.5)] == [0, 1]


@pytest.mark.parametrize("wrong", [{"knots": [1, 1 + 1e-12]}, {"knots": [0, np.nan]}, {"hours": 1}, {"reach": 0}])
def test_invalid_features_are_refused(tmp_path, wrong):
    features = [{"name": "age", "kind": "number", **wrong}, {"name": "sick", "kind": "number"}]
    with pytest.raises(RecipeError, match="'age' of `features` is invalid"):
        load(tmp_path, features=features)


@pytest.mark.integration
def test_stored_features_and_linear_models_keep_their_inputs(tmp_path):
    new = load(tmp_path, draw_trips(), target="fare")
    old = load(tmp_path, target="fare", preprocessing="0.5")
    assert old.train.x.shape[1] == 2 < new.train.x.shape[1]
    assert new.l2 == pytest.approx((5 + 0.15 * (new.train.x.shape[1] - 2)) / 400)
    for task in (new, old):
        assert torch.equal(load(tmp_path, target="fare", **task.settled).train.x, task.train.x)
    for file in ("t.csv", "absent.csv"):
        assert load(tmp_path, target="fare", file=file, model="linear", **new.settled).train.x.shape[1] == 2
    assert new.train.x[:, new.read_rows.find_limited_inputs()].abs().max() <= 3 < new.train.x.max()
    assert new.model()[0][0].weight.any(dim=0).sum() == 2


@pytest.mark.parametrize(("is_noisy", "is_coarse"), [(False, False), (False, True), (True, False)])
def test_sites_agree_on_derived_inputs_from_counts(is_noisy, is_coarse):
    miles = np.random.default_rng(0).lognormal(size=1000)
    given = [("day", "date", 18000.0 + np.arange(1000)), ("miles", "number", miles), ("fare", "number", miles)]
    columns = ByName({name: Column(name, kind, pl.Series(values)) for name, kind, values in given})
    agreed, _ = shared.merge_schemas([shared.disclose_columns(columns, "fare")])
    agreed = shared.refine_bins(agreed, shared.count_rows(columns, agreed))
    total = shared.count_rows(columns, agreed)
    found = counting.derive_task_settings(agreed, total)
    found = settle_derived(found, {}, agreed, total, is_noisy=is_noisy, is_coarse=is_coarse)
    day, number, _ = map(Feature.model_validate, found["features"])
    assert all([day.season, day.hours, day.weekday])
    assert found["l2"] == pytest.approx((5 + 0.15 * (inputs(columns, [day, number]).shape[1] - 2)) / 1000)
    assert is_noisy or number.reach * number.scale > miles.max()
    expected = [] if is_noisy or is_coarse else np.quantile(miles, np.linspace(0.02, 0.98, 17))
    assert number.center + number.scale * np.array(number.knots) == pytest.approx(expected, rel=0.03, abs=0.05)
