import polars as pl
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.tasks.columns.files import clean_texts
from quorate.tasks.columns.written import looks_like_number, read_dates, read_numbers, unambiguous_numbers


@pytest.mark.parametrize(
    ("cells", "numbers", "units"),
    [
        (["1", "-2.5", "+3", "1e-3", ".5"], [1, -2.5, 3, 0.001, 0.5], [""]),
        (["1.625", "12,5"], [1625, 12.5], [""]),
        (["1,625", "2.5"], [1625, 2.5], [""]),
        (["1.234.567", "12"], [1234567, 12], [""]),
        (["0,125", "1.200"], [0.125, 1200], [""]),
        (["1'200.5", "3"], [1200.5, 3], [""]),
        (["1\u202f200,5", "3"], [1200.5, 3], [""]),
        (["€ 1.200,50", "€ 3,00"], [1200.5, 3], ["€"]),
        (["USD 1,000.00", "USD 5"], [1000, 5], ["USD"]),
        (["(12.5)", "3", "4-", "\u22125"], [-12.5, 3, -4, -5], [""]),
        (["12 %", "5%"], [12, 5], ["%"]),
        (["5 mg", "2 g"], [5, 2], ["g", "mg"]),
        (["3 good days", "7", "8"], [None, 7, 8], [""]),
        (["<5", "7", "8"], [None, 7, 8], [""]),
        ([None, "1,5"], [None, 1.5], [""]),
    ],
)
def test_number_format_is_inferred_from_the_whole_column(cells, numbers, units):
    found = read_numbers(pl.Series(cells))
    assert found.values.to_list() == numbers
    assert found.units == units
    assert found.unclear is None


@pytest.mark.parametrize("cells", [["1.625", "2.300", "950"], ["1,625", "12,300"]])
def test_numbers_that_can_be_thousands_or_decimals_are_not_guessed(cells):
    assert read_numbers(pl.Series(cells)).unclear == cells[0]
    whole, decimal = (read_numbers(pl.Series(cells), mark).values[0] for mark in (",.", ".,")[cells[0][1] == ","])
    assert {whole, decimal} == {1625, 1.625}


PROGRAMS = st.floats(allow_nan=False).map(repr) | st.integers().map(str) | st.integers(0, 10**6).map("{:.3f}".format)
ODD = [
    "",
    " 5",
    "5 ",
    "NA",
    "n.a.",
    "nan",
    "inf",
    "-",
    "+5",
    ".5",
    "5.",
    "0",
    "00",
    "007",
    "-05",
    "1e5",
    "1.625",
    "1_0",
]


@pytest.mark.integration
@given(st.lists(PROGRAMS | st.sampled_from(ODD) | st.text("019.,eE+-_ xX", max_size=6), min_size=1, max_size=8))
def test_fast_number_parser_agrees_with_the_full_parser(cells):
    text = pl.Series(cells)
    found = unambiguous_numbers(text)
    if found is not None:
        careful = read_numbers(clean_texts(text))
        assert found.to_list() == careful.values.to_list()
        assert careful.unclear is None
        assert not clean_texts(text).str.contains(r"^0\d").any()


@pytest.mark.integration
@given(
    st.lists(st.integers(-(10**9), 10**9), min_size=3, max_size=20),
    st.sampled_from([(",", "."), (".", ","), (" ", ","), ("'", ".")]),
)
def test_amounts_are_read_in_the_forms_of_all_countries(cents, marks):
    thousands, decimal = marks
    cells = [f"{cent / 100:,.2f}".replace(",", "_").replace(".", decimal).replace("_", thousands) for cent in cents]
    assert read_numbers(pl.Series(cells)).values.to_list() == pytest.approx([cent / 100 for cent in cents])


@pytest.mark.parametrize(
    ("cells", "days", "order"),
    [
        (["2024-05-10", "2023-1-2"], [19853, 19359], "year first"),
        (["2024-05-10T12:00:00Z", "2024-05-10 06:00"], [19853.5, 19853.25], "year first"),
        (["05.10.2024"], [20001], "day first"),
        (["05/10/2024", "13/1/2024"], [20001, 19735], "day first"),
        (["05/10/2024", "1/13/2024"], [19853, 19735], "month first"),
        (["5 Oct 2024", "13 Jan 2024"], [20001, 19735], "day first"),
        (["5/5/24", "6/6/31"], [19848, -14089], "day first"),
        (["31.02.2024", None], [None, None], "day first"),
    ],
)
def test_a_column_decides_the_order_of_its_dates(cells, days, order):
    found = read_dates(pl.Series(cells))
    assert found.values.to_list() == days
    assert found.order == order


def test_dates_that_can_begin_with_day_or_month_are_not_guessed():
    assert read_dates(pl.Series(["5/5/2024", "1/2/2024"])).unclear == "1/2/2024"
    assert read_dates(pl.Series(["5/5/2024", "1/2/2024"]), "month first").values[1] == 19724


def test_column_names_are_not_mistaken_for_numbers():
    assert all(map(looks_like_number, ["5", "-1.2e3", "€ 5,00", "12 %", "05.10.2024", "(3)", "12:30"]))
    assert not any(map(looks_like_number, ["s1", "age", "Q1 2024", "x5", ""]))
