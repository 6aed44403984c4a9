import numpy as np
import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import fit_input_feature, fit_target_feature
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import count_rows, disclose_columns, features, merge_schemas, refine_bins


def owner(rows, seed, **more):
    generator = np.random.default_rng(seed)
    values = {
        "age": generator.normal(50, 15, rows).round(1),
        "day": 19_800 + generator.integers(0, 365, rows).astype(float),
        "salt": generator.lognormal(-5, 1, rows),
        "ward": np.array(["a", "b", "c"])[generator.integers(0, 3, rows)],
        "sick": np.array(["no", "yes"])[generator.integers(0, 2, rows)],
    }
    kinds = {"age": "number", "day": "date", "salt": "number", "ward": "category", "sick": "category"}
    return ByName({name: Column(name, kinds[name], pl.Series(name, each)) for name, each in values.items()} | more)


def agreed(owners):
    """Go through the exchange of all owners, and return the features."""
    columns, notes = merge_schemas([disclose_columns(each, "sick") for each in owners])
    columns = refine_bins(columns, sum(count_rows(each, columns) for each in owners))
    return features(columns, sum(count_rows(each, columns) for each in owners)), notes


def test_owners_agree_on_the_features_of_the_pooled_table():
    owners = [owner(400, seed) for seed in range(3)]
    found, notes = agreed(owners)
    assert notes == []
    assert [each.name for each in found] == ["age", "day", "salt", "ward", "sick"]
    for feature in found[:3]:
        pooled = pl.concat([each[feature.name].values for each in owners])
        expected = fit_input_feature(Column(feature.name, feature.kind, pooled))
        assert feature.center == pytest.approx(expected.center, abs=0.02 * expected.scale)
        assert feature.scale == pytest.approx(expected.scale, rel=0.04)
    assert found[3].categories == ("a", "b", "c")
    assert found[4] == fit_target_feature(owners[0]["sick"])


def test_rare_categories_are_not_named():
    ward = Column("ward", "category", pl.Series(["a"] * 50 + ["secret"] * 4 + ["b"] * 46))
    (found,) = [each for each in disclose_columns(owner(100, 0, ward=ward), "sick") if each.name == "ward"]
    assert found.categories == ("a", "b")


def test_categories_are_matched_across_sites_ignoring_case():
    def with_ward(names):
        return owner(100, 0, ward=Column("ward", "category", pl.Series(names * (100 // len(names)))))

    owners = [with_ward(["icu", "er"]), with_ward(["ICU", "ER"]), with_ward(["icu", "er"])]
    columns, _ = merge_schemas([disclose_columns(each, "sick") for each in owners])
    (ward,) = [each for each in columns if each.name == "ward"]
    assert ward.categories == ("er", "icu")
    assert count_rows(owners[1], [ward]).tolist() == [50, 50, 0, 0]
    codes = with_ward(["a", "A"])
    (ward,) = [each for each in merge_schemas([disclose_columns(codes, "sick")] * 2)[0] if each.name == "ward"]
    assert ward.categories == ("A", "a")


def test_columns_that_not_all_have_are_left_out_with_a_note():
    whole = owner(100, 0)
    other = ByName({name: each for name, each in owner(100, 1).items() if name != "salt"})
    other["age"] = Column("age", "category", pl.Series(["old"] * 100))
    found, notes = agreed([whole, other])
    assert [each.name for each in found] == ["day", "ward", "sick"]
    assert notes == [
        "left out column `age`: it holds categories or numbers",
        "left out column `salt`: 1 of 2 sites have it",
    ]
    other["sick"] = Column("sick", "number", pl.Series(np.random.default_rng(0).normal(size=100)))
    with pytest.raises(DataError, match="column `sick` can't be predicted: it holds categories or numbers"):
        agreed([whole, other])


def test_a_listed_predictor_is_never_left_out():
    other = ByName({name: each for name, each in owner(100, 1).items() if name != "salt"})
    other["age"] = Column("age", "category", pl.Series(["old"] * 100))
    owners = [disclose_columns(each, "sick") for each in (owner(100, 0), other)]
    for name, why in (("Salt", "1 of 2 sites have it"), ("age", "it holds categories or"), ("x", "0 of 2 sites")):
        with pytest.raises(DataError, match=f"`predictors` lists `{name.lower()}`, but {why}"):
            merge_schemas(owners, predictors=[name])


@pytest.mark.parametrize("event", ["yes", "No"])
def test_the_event_is_a_class_even_if_no_site_has_enough_rows_to_name_it(event):
    owners = [
        disclose_columns(owner(100, 0, sick=Column("sick", "category", pl.Series(["no"] * 97 + ["yes"] * 3))), "sick")
    ] * 2
    if event == "yes":
        assert merge_schemas(owners, event=event)[0][-1].categories == ("no", "yes")
    else:
        with pytest.raises(DataError, match="fewer than two of its classes"):
            merge_schemas(owners, event=event)
