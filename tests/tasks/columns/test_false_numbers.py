"""Codes with an underscore and a spreadsheet's serial dates are not taken for numbers."""

from datetime import date

import polars as pl
import pytest
import xlsxwriter

from quorate.core._release_rules import ReleaseRules
from quorate.core.errors import DataError
from quorate.engines.grpc.questions import Answer
from quorate.runs import run_folder
from quorate.runs.federation._run_rules import format_rules, parse_rules
from quorate.runs.recipe.recipe import resolve
from quorate.statistics.regression.design import read_numbers
from quorate.tasks.columns.shared import SharedColumn, merge_schemas
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data.split_options import SplitOptions, use_split_options
from quorate.tasks.records import Variable
from tests.tasks.columns.sample_columns import columns, repeated

SERIAL = 44701  # 20 May 2022


@pytest.mark.parametrize("cells", [["2_IU"], ["2_IU", "4_IU"], ["1_000", "2_000"], ["1_0", "1_1"], ["2_IU", "0"]])
def test_codes_with_an_underscore_are_categories(tmp_path, cells):
    column = columns(tmp_path, {"a": repeated(*cells), "b": repeated("x")})["a"]
    assert column.kind == "category"
    assert set(column.values) == set(cells)


def test_a_declared_number_with_an_underscore_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"1_000.*is not a number"):
        columns(tmp_path, {"a": repeated("1_000", "2_000"), "b": repeated("x")}, a={"kind": "number"})


@pytest.mark.parametrize("name", ["1_0", "\N{ARABIC-INDIC DIGIT THREE}", "inf", "1e999"])
def test_a_class_that_only_python_reads_as_a_number_is_no_count(name):
    assert read_numbers(Variable("y", ("0", "2.5", name))) is None
    assert read_numbers(Variable("y", ("0", "2.5", "-1e2"))).tolist() == [0, 2.5, -100]


@pytest.mark.parametrize(("version", "categories"), [("0.7.0.dev0", ()), ("0.8.0", ("2_IU", "4_IU"))])
def test_a_stored_run_keeps_its_reading(tmp_path, version, categories):
    pl.DataFrame({"dose": repeated("2_IU", "4_IU"), "y": repeated("a", "b", "b")}).write_csv(tmp_path / "t.csv")
    task = {"name": "table", "file": "t.csv", "target": "y"}
    recipe = resolve({"workers": 1, "task": task, "program": {"name": "regression"}}, "doses", tmp_path)
    stored = run_folder.with_original_loading(recipe, tmp_path, {"quorate": version, "splits": "stratified"})
    assert stored.task(tmp_path).records.schema.predictors[0].categories == categories


def test_a_site_reads_as_its_server_does():
    assert parse_rules(Answer(state="settled", why="rules: knows_0_6")) == ReleaseRules(before_0_8=True)
    assert parse_rules(Answer(state="settled", why=format_rules(ReleaseRules()))) == ReleaseRules()


def write_dates(path, has_format):
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, ["seen", "age"])
        for row, is_date in enumerate(has_format):
            style = book.add_format({"num_format": "dd.mm.yyyy"} if is_date else {})
            sheet.write(row + 1, 0, SERIAL + row, style)
            sheet.write(row + 1, 1, 50.5 + row)


@pytest.mark.processes
def test_serial_numbers_among_dates_are_refused_until_they_are_formatted(tmp_path):
    write_dates(tmp_path / "a.xlsx", [True, True, False])
    with pytest.raises(DataError, match=r"row 4 has the number `44703`.*serial number"):
        read_rows(tmp_path, "a.xlsx")
    with use_split_options(SplitOptions(before_0_8=True)):
        assert read_rows(tmp_path, "a.xlsx").columns["seen"].kind == "number"

    write_dates(tmp_path / "b.xlsx", [True] * 3)
    column = read_rows(tmp_path, "b.xlsx").columns["seen"]
    assert (column.kind, column.values[0]) == ("date", (date(2022, 5, 20) - date(1970, 1, 1)).days)


def test_serial_numbers_in_one_file_are_named_as_the_cause(tmp_path):
    (tmp_path / "a.csv").write_text("seen,y\n2022-05-20,1\n2022-05-21,0\n")
    (tmp_path / "b.csv").write_text(f"seen,y\n{SERIAL},1\n{SERIAL + 5},0\n")
    with pytest.raises(DataError, match="serial dates"):
        read_rows(tmp_path, "*.csv")


def test_serial_numbers_at_one_site_are_named_as_the_cause():
    target = SharedColumn(name="y", kind="number")
    sites = [[SharedColumn(name="seen", kind=kind), target] for kind in ("date", "number")]
    assert "serial dates" in merge_schemas(sites)[1][0]
    with pytest.raises(DataError, match="serial dates"):
        merge_schemas(sites, predictors=["seen"])
