import polars as pl
import pytest

from quorate.tasks.columns.display_formats import convert_times


@pytest.mark.parametrize(
    ("program", "form", "number", "expected"),
    [
        ("Stata", "%tdDD/NN/CCYY", 366, "1961-01-01"),
        ("Stata", "%tc", 86_400_000, "1960-01-02"),
        ("Stata", "%tcHH:MM", 43_200_000, "0.5"),
        ("Stata", "%tw", 53, "1961-01-08"),
        ("Stata", "%tm", -1, "1959-12-01"),
        ("Stata", "%tq", 5, "1961-04-01"),
        ("SPSS", "MOYR8", 18 * 86_400, "1582-11-01"),
        ("SPSS", "TIME8.2", 36 * 3600, "1.5"),
        ("SAS", "MONYY7.", 31, "1960-02-01"),
        ("SAS", "DTDATE9", 86_400, "1960-01-02"),
    ],
)
def test_a_format_gives_the_unit_and_the_origin(program, form, number, expected):
    cells, _ = convert_times(pl.Series([number, None], dtype=pl.Float64), program, form)
    assert cells.as_text().to_list() == [expected, None]
