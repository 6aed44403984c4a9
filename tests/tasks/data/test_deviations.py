import numpy as np
import polars as pl
import pytest

from quorate.core.release_rules import ReleaseRules
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import count_rows, disclose_columns, merge_schemas
from quorate.tasks.data.description import judge_by_rules
from quorate.tasks.data.deviations import (
    deviations,
    find_mixed_kind_columns,
    list_suspect_columns,
    suppress_small_counts,
)


def site(seed, rows=300, **changes):
    """Return a site's columns; `changes` are functions of their values."""
    generator = np.random.default_rng(seed)
    values = {
        "age": generator.normal(52, 12, rows).round(),
        "dose": generator.lognormal(0, 0.7, rows).round(3),
        "day": 19_800 + generator.integers(0, 365, rows).astype(float),
        "sex": generator.integers(0, 2, rows).astype(float),
        "ward": generator.choice(["a", "b", "c"], rows),
        "sick": generator.choice(["no", "yes"], rows),
    }
    kinds = {"day": "date", "ward": "category", "sick": "category"}
    values |= {name: change(values[name]) for name, change in changes.items()}
    series = {name: pl.Series(name, each, nan_to_null=True) for name, each in values.items()}
    return ByName({name: Column(name, kinds.get(name, "number"), each) for name, each in series.items()})


def found(own, others=2):
    """Return what the first site learns, compared with others like it."""
    sites = [own, *(site(seed) for seed in range(1, others + 1))]
    columns, _ = merge_schemas([disclose_columns(each, "sick") for each in sites])
    return deviations(
        own, suppress_small_counts(columns, sum(count_rows(each, columns) for each in sites)), "site.toml"
    )


@pytest.mark.integration
def test_similar_sites_get_no_deviation_warnings():
    assert [found(site(seed)) for seed in (0, 7, 8, 9)] == [[]] * 4
    assert found(site(0, 40)) == []


@pytest.mark.parametrize(("name", "factor"), [("age", 10), ("dose", 12), ("dose", 1000), ("dose", 0.01)])
def test_another_unit_is_named_with_a_hint(name, factor):
    (each,) = found(site(0, **{name: lambda values: values * factor}))
    assert each.how == "unlikely"
    assert float(each.hint.split("about ")[1].split()[0]) == pytest.approx(1 / factor, rel=0.15)
    assert "exact conversion as factor = ..." in each.hint
    assert each.hint.endswith(f"below [columns.{name}] in site.toml")
    assert each.public == f"`{name}` has a different scale"
    if name == "age":
        middle = float(each.problem.split("others' is ")[1])
        assert each.problem.startswith("your `age` has a median of 5")
        assert middle == pytest.approx(52, abs=3)


def test_outlying_median_gives_a_warning():
    (each,) = found(site(0, age=lambda age: age / 12 + 100))
    assert each.how == "odd"
    (each,) = found(site(0, day=lambda day: day - 9000))
    assert each.problem.startswith("your `day` has a median of 2000-")


def test_other_codes_are_named():
    (each,) = found(site(0, sick=lambda sick: np.where(sick == "yes", "Ja", "Nein")))
    assert each.how == "unlikely"
    assert each.problem == "only your `sick` has `Ja`, `Nein`; the others have `no`, `yes`, which yours lacks"
    assert each.hint == 'write values = {Ja = "yes", Nein = "no"} below [columns.sick] in site.toml'
    (each,) = found(site(0, sex=lambda sex: sex + 1))
    assert "such as 2" in each.problem
    assert each.how == "suspect"
    assert judge_by_rules([each], ReleaseRules.from_names(["before_0_10"]), is_study=False)[0].how == "odd"
    assert judge_by_rules([each], ReleaseRules.from_names([]), is_study=True)[0].how == "odd"
    (each,) = found(site(0, ward=lambda ward: np.where(ward == "a", "d e", ward)))
    assert (each.how, each.hint[:30]) == ("odd", 'write values = {"d e" = "..."}')  # a ward of its own


def test_a_column_that_holds_something_else_than_the_others_is_named():
    own = site(0)
    own["sex"] = Column("sex", "category", own["sex"].values.replace_strict({0: "Nein", 1: "Ja"}))
    sites = [disclose_columns(each, "sick") for each in (own, site(1), site(2))]
    assert find_mixed_kind_columns(sites) == {"sex": {"category": 1, "number": 2}}
    columns, _ = merge_schemas(sites)
    total = suppress_small_counts(columns, sum(count_rows(each, columns) for each in (own, site(1), site(2))))
    (each,) = deviations(own, total, "site.toml", find_mixed_kind_columns(sites))
    assert each.how == "unlikely"
    assert each.problem == "your `sex` holds `Ja`, `Nein`; the others' holds numbers"
    assert each.hint == 'write values = {Ja = "1", Nein = "0"} below [columns.sex] in site.toml'
    assert deviations(site(1), total, "site.toml", find_mixed_kind_columns(sites)) == []


def test_another_share_of_missing_values_is_named():
    (each,) = found(site(0, dose=lambda dose: np.where(np.arange(len(dose)) % 2, dose, np.nan)))
    assert each.problem == "50% of your `dose` are missing; 0% of the others'"


def test_no_site_learns_of_few_rows():
    sites = [site(seed, 50) for seed in range(3)]
    columns, _ = merge_schemas([disclose_columns(each, "sick") for each in sites])
    total = suppress_small_counts(columns, sum(count_rows(each, columns) for each in sites))["total"]
    assert min(each for each in total if each) >= 5
    assert sum(total) > 0.95 * 50 * 3 * 6


@pytest.mark.parametrize(
    ("name", "change", "problem"),
    [
        ("dose", np.zeros_like, "your `dose` is 0 in all 300 rows with a value; at the other sites, in at most 0%"),
        ("sex", np.ones_like, "your `sex` is 1 in all 300 rows"),
        ("sick", lambda sick: np.full(300, "no"), "your `sick` is `no` in all 300 rows"),
        ("age", lambda age: np.r_[np.zeros(30), age[30:].clip(30)], "is 0 in 30 of 300 rows with a value, far from"),
        ("age", lambda age: np.r_[np.full(9, 999), age[9:]], "is 999 in 9 of 300 rows"),
        ("sex", lambda sex: np.r_[np.full(20, 9), sex[20:]], "is 9 in 20 of 300 rows"),
        ("dose", lambda dose: np.r_[np.ones(150), dose[150:]], "is 1 in 150 of 300 rows"),
    ],
)
def test_constant_or_heaped_values_are_named(name, change, problem):
    (each,) = found(site(0, **{name: change}))
    assert problem in each.problem
    assert each.how == ("suspect" if "9 in" in problem else "odd")
    assert not any(character.isdigit() for character in each.public)


def test_without_a_comparison_a_site_still_sees_its_own_constant_column():
    features = [Feature(name=name, kind="number") for name in ("age", "dose", "sex")]
    assert list_suspect_columns(site(0), features, "site.toml") == []
    (each,) = list_suspect_columns(site(0, dose=np.zeros_like), features, "site.toml")
    assert each.hint.endswith('write missing = ["0"] below [columns.dose] in site.toml')


def test_empty_column_is_not_a_kind_mismatch():
    empty = site(1)
    empty["sex"] = Column("sex", "ignore", pl.Series([None] * 300, dtype=pl.String), note="empty")
    assert find_mixed_kind_columns([disclose_columns(each, "sick") for each in (site(0), empty, empty)]) == {}
