from datetime import date

import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns import files
from tests.tasks.columns.sample_columns import columns, repeated


def test_column_kinds_are_inferred_from_their_cells(tmp_path):
    found = columns(
        tmp_path,
        {
            "id": [str(1000 + 7 * row) for row in range(60)],
            "age": [f"{20 + row % 50},5" for row in range(60)],
            "sex": repeated("M", "f", "F", "m", "M", "F"),
            "day": [f"{row % 28 + 1}.3.2024" for row in range(60)],
            "postcode": repeated("01067", "80331"),
            "ward": repeated("12A", "3B", "4"),
            "note": [f"patient {row} came on foot" for row in range(60)],
            "empty": repeated("", "n.a."),
        },
    )
    kinds = {name: each.kind for name, each in found.items()}
    assert kinds == {
        "id": "key",
        "age": "number",
        "sex": "category",
        "day": "date",
        "postcode": "category",
        "ward": "category",
        "note": "text",
        "empty": "ignore",
    }
    assert set(found["sex"].values) == {"M", "F"}
    assert found["sex"].note == "read `f` as `F`, `m` as `M`"


def test_other_columns_show_the_decimal_mark(tmp_path):
    found = columns(tmp_path, {"price": repeated("1.625", "950"), "age": repeated("1,5", "2")})
    assert found["price"].values.to_list()[:2] == [1625, 950]
    assert found["price"].note == "decimal mark `,`, as in the rest of the file"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("cells", "problem", "setting", "value"),
    [
        (["1.625", "950"], "`1.625` in column `x` can be two numbers", {"decimal": ","}, 1625),
        (["1.625", "950"], "`1.625` in column `x` can be two numbers", {"decimal": "."}, 1.625),
        (["1/2/2024", "3/4/2024"], "`1/2/2024` in column `x` can be two dates", {"date": "month first"}, 19724),
        ([*map(str, range(30)), "<5"], "row 32 has `<5` as `x`, which is not a number", {"missing": ("<5",)}, 0),
        (
            [*(f"{day}.1.2024" for day in range(1, 29)), "soon"],
            "row 30 has `soon` as `x`",
            {"missing": ("soon",)},
            19723,
        ),
    ],
)
def test_ambiguous_column_is_refused_until_configured(tmp_path, cells, problem, setting, value):
    with pytest.raises(DataError) as error:
        columns(tmp_path, {"x": cells, "y": cells})
    assert problem in error.value.problem
    assert "below [columns.x] in site.toml" in error.value.hint
    found = columns(tmp_path, {"x": cells, "y": repeated("a", "b", rows=len(cells))}, x=setting)
    assert found["x"].values[0] == value


def test_a_number_for_missing_values_may_be_written_as_in_the_file(tmp_path):
    cells = {"x": repeated("-99.0", "12.5", "3.25"), "y": repeated("a", "b")}
    found = columns(tmp_path, cells, x={"missing": ("-99.0", "<5")})
    assert found["x"].values.to_list()[:3] == [None, 12.5, 3.25]


def test_numbers_in_several_units_are_refused(tmp_path):
    with pytest.raises(DataError, match="several units: `g` and `mg`"):
        columns(tmp_path, {"dose": repeated("5 mg", "1 g")})


def test_an_owner_maps_names_spellings_and_units(tmp_path):
    cells = {"Ergebnis": repeated("Ja", "nein"), "Dosis": repeated("500 mg", "250 mg")}
    settings = {
        "sick": {"from": "Ergebnis", "values": {"Ja": 1, "nein": 0}},
        "dose": {"from": "Dosis", "factor": 0.001},
    }
    found = columns(tmp_path, cells, **settings)
    assert found["sick"].values.to_list()[:2] == [1, 0]
    assert found["dose"].values.to_list()[:2] == [0.5, 0.25]
    with pytest.raises(DataError, match="row 3 has `nein` as `Ergebnis`, which is not listed"):
        columns(tmp_path, cells, sick={"from": "Ergebnis", "values": {"Ja": 1}})
    with pytest.raises(DataError, match="no column `Dosen`") as error:
        columns(tmp_path, cells, dose={"from": "Dosen"})
    assert error.value.hint == "did you mean `Dosis`?"


@pytest.mark.integration
def test_low_cardinality_fast_path_equals_the_general_path(tmp_path, monkeypatch):
    cells = {
        "sex": repeated("M", " f", "F", "n.a.", "M", rows=17_000),
        "day": repeated("1.3.2024", "13.3.2024", "", rows=17_000),
        "dose": repeated("1,5 mg", "2 mg", "NA", rows=17_000),
        "price": repeated("1.625", "950", rows=17_000),
        "ward": repeated("12A", "3B", "4", rows=17_000),
        "postcode": repeated("01067", "80331", rows=17_000),
        "grade": repeated(*"12345" * 9, "2a", rows=17_000),
    }
    few = columns(tmp_path, cells, ward={"missing": ("3B",)})
    monkeypatch.setattr(files, "_MANY", 10**9)
    for name, expected in columns(tmp_path, cells, ward={"missing": ("3B",)}).items():
        found = few[name]
        assert (found.kind, found.unit, found.note) == (expected.kind, expected.unit, expected.note)
        assert found.values.equals(expected.values, check_dtypes=True)


def test_numbers_that_count_the_rows_are_keys_unless_they_may_be_years(tmp_path):
    for rows, kind in ((400, "key"), (150, "number")):
        found = columns(
            tmp_path, {"patient": [str(1850 + row) for row in range(rows)], "b": repeated("x", "y", rows=rows)}
        )
        assert found["patient"].kind == kind


def test_yes_and_no_in_a_column_of_numbers_are_explained(tmp_path):
    with pytest.raises(DataError) as error:
        columns(tmp_path, {"smoker": repeated("Ja", "Nein"), "b": repeated("x", "y")}, smoker={"kind": "number"})
    assert error.value.hint == 'write values = {Ja = "1", Nein = "0"} below [columns.smoker] in site.toml'


@pytest.mark.parametrize(
    "cells",
    [
        ("1_female", "2_male"),
        ("1 - low", "2 - high"),
        ("1 low", "2 high", "3 very high"),
        ("3=often", "1=never"),
        ("1:no", "2:yes"),
        ("1st", "2nd", "3rd"),
        ("4th", "5th"),
        ("1_yes",),
        ("1 never", "2", "3", "4", "5 always"),
        ("-1_unknown", "0_no", "1_yes"),
    ],
)
def test_codes_with_labels_are_categories(tmp_path, cells):
    found = columns(tmp_path, {"a": repeated(*cells), "b": repeated("x", "y")})["a"]
    assert (found.kind, found.values.to_list()) == ("category", repeated(*cells))


@pytest.mark.parametrize("cells", [("5 tablets", "2 tablets"), ("5 mg",), ("5e0", "2e1")])
def test_numbers_with_a_common_unit_are_read_as_numbers(tmp_path, cells):
    assert columns(tmp_path, {"a": repeated(*cells), "b": repeated("x", "y")})["a"].values[0] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "form",
    ["%d-%b-%y", "%d %b %y", "%d. %B %y", "%b %d, %y", "%B %d, %y", "%d%b%y", "%d/%b/%y", "%d.%m.%y", "%m/%d/%y"],
)
@pytest.mark.parametrize("time", ["", " 00:00:00"])
def test_years_of_two_digits_get_a_century_that_is_stated(tmp_path, form, time):
    days = [date(1985, 3, 1), date(2015, 5, 16), date(2000, 2, 29)]
    cells = {"a": [each.strftime(form).upper() + time for each in days], "b": ["x", "y", "x"]}
    found = columns(tmp_path, cells)["a"]
    assert found.values.to_list() == [(each - date(1970, 1, 1)).days for each in days]
    assert found.note.endswith("years of two digits are 1985 to 2015")
    assert columns(tmp_path, cells, a={"first_year": 1910})["a"].note.endswith("are 1915 to 2000")


@pytest.mark.parametrize(
    ("cells", "setting", "first"),
    [
        (["85-03-01", "99-12-31"], {"date": "year first"}, date(1985, 3, 1)),
        ([f"2{day % 3}-03-{day}" for day in range(10, 29)], {"date": "year first"}, date(2021, 3, 10)),
        (["01-Mar-29", "01-Mar-32"], {"first_year": 1920}, date(1929, 3, 1)),
    ],
)
def test_doubtful_years_of_two_digits_are_refused_until_they_are_described(tmp_path, cells, setting, first):
    cells = {"a": cells, "b": repeated("x", "y", rows=len(cells))}
    with pytest.raises(DataError, match=f"write {next(iter(setting))} = "):
        columns(tmp_path, cells)
    assert columns(tmp_path, cells, a=setting)["a"].values[0] == (first - date(1970, 1, 1)).days


@pytest.mark.integration
def test_a_unit_may_have_a_plural(tmp_path):
    found = columns(tmp_path, {"stay": repeated("1 day", "2 days", "10 days"), "age": repeated("1 Jahr", "3 Jahre")})
    assert (found["stay"].values.to_list()[:3], found["stay"].unit) == ([1, 2, 10], "days")
    assert found["age"].values.to_list()[:2] == [1, 3]
    for cells in (("1 m", "2 ms"), ("1 day", "2 days", "3 weeks")):
        with pytest.raises(DataError, match="several units"):
            columns(tmp_path, {"x": repeated(*cells), "y": repeated("a", "b")})


def test_titres_and_times_of_day_have_no_units(tmp_path):
    found = columns(tmp_path, {"titre": repeated("1:40", "1:80", "1:160"), "time": repeated("8:30", "12:15")})
    assert [each.kind for each in found.values()] == ["category", "category"]
    assert found["titre"].values.to_list()[:3] == ["1:40", "1:80", "1:160"]
