import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.omissions import list_merged_categories, list_omissions, require_named_columns
from quorate.tasks.columns.shared import count_rows, disclose_columns, features, merge_schemas


def agree(**values):
    """Return the columns of a site, and what two such sites agree on and count."""
    kinds = {name: "category" if isinstance(each[0], str) else "number" for name, each in values.items()}
    own = ByName({name: Column(name, kinds[name], pl.Series(each)) for name, each in values.items()})
    columns, _ = merge_schemas([disclose_columns(own, "y")] * 2)
    return own, columns, 2 * count_rows(own, columns)


@pytest.mark.parametrize(("plan", "section"), [(None, "task"), ({"name": "wards"}, "plan")])
def test_hint_names_the_section_that_lists_categories(plan, section):
    _, columns, total = agree(ward=list("abcde") * 4, y=["no", "yes"] * 10)
    with pytest.raises(DataError) as caught:
        require_named_columns(columns, columns, total, {"predictors": ["ward"], "plan": plan})
    assert f"[{section}.categories]" in caught.value.hint


def test_rare_categories_are_named_at_their_site_only_and_nothing_is_left_out_silently():
    own, columns, total = agree(ward=["a", "b"] * 8 + ["rare"] * 4, unit=["mg"] * 20, y=["no", "yes"] * 10)
    merging, leaving = list_omissions(columns, total, 0.0)
    assert merging.startswith("`ward`: categories that are too rare")
    assert "`rare`" not in merging
    assert leaving == "left out column `unit`: it has a single value, or none"
    (note,) = list_merged_categories(own, features(columns, total)[:-1])
    assert note.startswith("`ward`: `rare` (4 of 20 rows)")


def test_a_listed_predictor_without_a_named_category_is_refused():
    _, columns, total = agree(ward=list("abcde") * 4, y=["no", "yes"] * 10)
    require_named_columns(columns, columns, total, {})
    with pytest.raises(DataError, match="`predictors` lists `ward`, but no site has enough rows"):
        require_named_columns(columns, columns, total, {"predictors": ["Ward"]})


def test_a_count_with_rare_values_is_refused_as_classes():
    _, columns, total = agree(ward=["a", "b"] * 10, y=[0.0, 1.0, 2.0] * 6 + [3.0, 7.0])
    with pytest.raises(DataError, match="is read as classes") as error:
        require_named_columns(columns, columns, total, {})
    assert 'kind = "number"' in error.value.hint
