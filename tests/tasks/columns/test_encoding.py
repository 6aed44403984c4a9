import polars as pl
import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import fit_input_feature, fit_target_feature, inputs, targets
from quorate.tasks.columns.kinds import Column


def column(name, kind, values):
    return Column(name, kind, pl.Series(name, values, dtype=pl.Float64 if kind in ("number", "date") else pl.String))


def test_numbers_are_scaled_and_limited_and_missing_ones_marked():
    age = column("age", "number", [10.0, 20.0, 30.0, 40.0, 50.0, 1e9, None])
    feature = fit_input_feature(age)
    x = inputs(ByName({"age": age}), [feature])
    assert x.shape == (7, 2)
    assert x[:, 1].tolist() == [0, 0, 0, 0, 0, 0, 1]
    assert x[-1, 0] == 0
    assert x[:, 0].abs().max() <= 3
    assert x[:6, 0].diff().gt(0).all()


def test_categories_have_an_entry_each_and_unknown_ones_the_last():
    ward = column("ward", "category", ["a", "b", "a", None])
    feature = fit_input_feature(ward)
    assert inputs(ByName({"ward": ward}), [feature]).tolist() == [[1, 0, 0], [0, 1, 0], [1, 0, 0], [0, 0, 0]]
    other = column("ward", "category", ["c"])
    assert inputs(ByName({"ward": other}), [feature]).tolist() == [[0, 0, 1]]


def test_constant_and_key_columns_are_left_out():
    assert fit_input_feature(column("x", "number", [5.0, 5.0])) is None
    assert fit_input_feature(column("x", "category", ["a", "a"])) is None
    assert fit_input_feature(column("x", "key", ["a", "b"])) is None


def test_integer_target_is_categorical_and_fractional_target_numeric():
    whole = column("y", "number", [0.0, 1.0, 10.0, 2.0, None])
    feature = fit_target_feature(whole)
    assert feature.categories == ("0", "1", "2", "10")
    y, rows = targets(ByName({"y": whole}), feature)
    assert (y.tolist(), rows.tolist()) == ([0, 1, 3, 2], [0, 1, 2, 3])
    price = column("y", "number", [0.5, 1.5, None])
    feature = fit_target_feature(price)
    assert (feature.center, feature.scale) == (1.0, 0.5)
    assert targets(ByName({"y": price}), feature)[0].dtype == torch.float32


def test_new_rows_must_fit_the_model():
    feature = fit_target_feature(column("sick", "category", ["no", "yes"]))
    with pytest.raises(DataError, match="`maybe`, which is not one of the classes `no`, `yes`"):
        targets(ByName({"sick": column("sick", "category", ["maybe"])}), feature)
    with pytest.raises(DataError, match="no column `sick`"):
        targets(ByName({}), feature)
    age = fit_input_feature(column("age", "number", [1.0, 2.0]))
    with pytest.raises(DataError, match="holds categories, but the model takes numbers"):
        inputs(ByName({"age": column("age", "category", ["old"])}), [age])
    assert inputs(ByName({"age": column("age", "ignore", [None])}), [age]).tolist() == [[0.0]]
    with pytest.raises(DataError, match="the same value in all rows"):
        fit_target_feature(column("y", "category", ["a", "a"]))
