"""The order of categories, from names, recipes, site files and labels."""

import polars as pl
import pytest

from quorate.tasks.columns.encoding import fit_input_feature
from quorate.tasks.columns.files import read
from quorate.tasks.columns.kinds import parse_columns
from quorate.tasks.columns.order import choose_order, decode_order, read_declared_order, unite_orders
from quorate.tasks.columns.shared import count_rows, disclose_columns, features, merge_schemas
from quorate.tasks.columns.variables import Variable
from quorate.tasks.data.deviations import suppress_small_counts

STATES = ("fully alert", "drowsy", "unconscious")


@pytest.mark.parametrize(
    "order",
    [
        ("0", "1", "2", ""),
        ("", "9", "10", "11"),
        ("-2", "-1", "", "1"),
        ("", "<5", "5-9", "10-999", "1,000+"),
        ("stage I", "stage IIa", "stage IIb", "", "stage V", "stage IX"),
    ],
)
def test_numbered_names_are_ordered_by_their_numbers(order):
    assert choose_order(sorted(filter(None, order)), (), ()) == order


@pytest.mark.parametrize("names", [STATES, ("A1", "B2", "C3"), ("Italy", "Vietnam", "India")])
def test_other_names_have_no_order(names):
    assert choose_order(sorted(names), (), ()) == ()


def test_the_recipe_comes_before_the_site_file_and_that_before_labels():
    variable = Variable(labels={"10": "unconscious", "1": "fully alert", "2": "drowsy"})
    assert read_declared_order(variable, {}) == STATES
    assert read_declared_order(variable, {"1": "c", "2": "a", "3": "a", "10": "b"}) == ("c", "a", "b")
    assert choose_order(sorted(STATES), STATES, STATES[::-1]) == STATES


@pytest.mark.parametrize("other", [(), ("b", "a", ""), ("", "", "a")])
def test_sites_that_disagree_have_no_order(other):
    assert unite_orders([("a", "b", ""), other]) == ()


@pytest.mark.parametrize("numbers", [(0, 0, 3), (0, 7, 3), (0, 1, 1e300), (0, 1, float("nan")), (1.0,)])
def test_invalid_places_are_no_order(numbers):
    assert decode_order(numbers, ("a", "b")) == ()


def test_sites_agree_on_an_order_without_naming_a_rare_category(tmp_path):
    states = pl.Series([*STATES[:2] * 10, STATES[2]], dtype=pl.Enum(STATES))
    pl.DataFrame({"state": states, "y": ["no", "yes", "no"] * 7}).write_parquet(tmp_path / "t.parquet")
    columns = parse_columns(read(tmp_path / "t.parquet"), {}, "site.toml")
    assert fit_input_feature(columns["state"]).order == STATES
    state, target = disclose_columns(columns, "y")
    agreed, _ = merge_schemas([[state._keep_categories([name]), target] for name in STATES[:2]])
    counts = count_rows(columns, agreed)
    assert features(agreed, counts)[0].order == (*STATES[:2], "")
    assert len(suppress_small_counts(agreed, counts)["total"]) == len(counts)
