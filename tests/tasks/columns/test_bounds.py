import pytest

from quorate.core.errors import DataError
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from tests.tasks.columns.sample_columns import columns, repeated


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "limits"),
    [
        ([">90", ">90", ">90", "45"], [90, 90, 90, 45]),
        (["<0,5", "1,25", "NA"], [0.5, 1.25, None]),
        (["≥ 60", "<= -2", "7"], [60, -2, 7]),
        (["<5 mg", "7 mg", "8 mg"], [5, 7, 8]),
        (["90+", "71"], [90, 71]),
    ],
)
@pytest.mark.parametrize("rows", [120, 17_000])
def test_bounds_among_numbers_are_refused_until_configured(tmp_path, cells, limits, rows):
    table = {"x": repeated(*cells, rows=rows), "y": repeated("1", "2", rows=rows)}
    with pytest.raises(DataError, match=r"row 2 has .* but a bound") as caught:
        columns(tmp_path, table)
    assert 'bounds = "limit"' in caught.value.hint
    assert columns(tmp_path, table, x={"bounds": "limit"})["x"].values.to_list()[: len(cells)] == limits


def test_each_bound_counts_as_its_listed_number(tmp_path):
    table = {"x": repeated("> 90", "<1", "40")}
    found = columns(tmp_path, table, x={"bounds": {">90": 95, "<1": 0.5}, "factor": 2})
    assert found["x"].values.to_list()[:3] == [190, 1, 80]
    with pytest.raises(DataError, match="row 3 has `<1`"):
        columns(tmp_path, table, x={"bounds": {">90": 95}})


@pytest.mark.parametrize("cells", ["<=50K >50K", "0 1 2-5 >5", ">7 >8 Norm", "<1:40 1:80 1:160", "0 1+ 2+"])
def test_classes_with_signs_are_categories(tmp_path, cells):
    assert set(columns(tmp_path, {"x": repeated(*cells.split())})["x"].values) == set(cells.split())


def test_bounds_are_categories_if_declared_and_in_runs_of_0_4(tmp_path):
    table = {"x": repeated("1", "2", ">2")}
    assert columns(tmp_path, table, x={"kind": "category"})["x"].kind == "category"
    with use_split_options(SplitOptions(overrides_test=True)):
        assert columns(tmp_path, table)["x"].kind == "category"
