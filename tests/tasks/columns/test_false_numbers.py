"""Codes with an underscore and a spreadsheet's serial dates are not taken for numbers."""

from datetime import date

import polars as pl
import pytest
import torch
import xlsxwriter

from quorate.core.errors import DataError
from quorate.proofs.procedure import make_job
from quorate.runs import run_folder
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.recipe.recipe import resolve
from quorate.serving.private.table_schema import describe_table, read_table
from quorate.statistics.inputs.design import read_numbers
from quorate.tasks.columns.shared import SharedColumn, merge_schemas
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.common.split_options import SplitOptions, use_split_options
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


def store_doses(folder, version, **tables):
    """Write a table of doses such as `2_IU`, and return its recipe as a run of a version has stored it."""
    doses = [2, 4, 6, 8] * 10
    cells = [f"{each}_IU" if version < "0.8" else str(each) for each in doses]
    pl.DataFrame({"dose": cells, "age": range(40), "y": ["a", "b"] * 20}).write_csv(folder / "t.csv")
    task = {"name": "table", "file": "t.csv", "target": "y"}
    program = {"name": "synchronous_sgd", "steps": 2, "batch": 4}
    usual = {"workers": 1, "task": task, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    recipe = resolve(usual | tables, "doses", folder)
    return recipe, run_folder.with_original_loading(recipe, folder, {"quorate": version, "splits": "stratified"})


@pytest.mark.integration
def test_a_private_prediction_reads_as_its_model_s_run(tmp_path):
    _, stored = store_doses(tmp_path, "0.7.0")
    task = stored.task(tmp_path)
    assert torch.equal(read_table(tmp_path / "t.csv", describe_table(task)).x, task.read_rows(tmp_path / "t.csv").x)

    (tmp_path / "new").mkdir()
    _, stored = store_doses(tmp_path / "new", "0.8.0")
    description = describe_table(stored.task(tmp_path / "new"))
    with pytest.raises(DataError, match=r"2_IU.*is not a number"):
        read_table(tmp_path / "t.csv", description)


@pytest.mark.integration
def test_a_stored_vertical_run_keeps_its_reading(tmp_path):
    task = {"name": "vertical_table", "file": "t.csv", "columns": {"bank": ["age"], "shop": ["dose"]}, "label": "y"}
    program = {"name": "vertical_split_learning", "steps": 2, "batch": 4, "secret_layers": False}
    _, stored = store_doses(tmp_path, "0.7.0", workers=2, task=task, program=program)
    reader = stored.task(tmp_path).read_rows
    found = reader(tmp_path / "t.csv").x
    (tmp_path / "plain.csv").write_text((tmp_path / "t.csv").read_text().replace("_IU", ""))
    assert torch.equal(found, reader(tmp_path / "plain.csv").x)
    assert len(found[:, reader.bins :].unique(dim=0)) == 4


@pytest.mark.integration
def test_a_proof_of_0_7_is_verified_with_its_reading(tmp_path):
    recipe, stored = store_doses(tmp_path, "0.7.0")
    job = make_job(RecipeProcedure(stored, 1, tmp_path), "0" * 32, 1)
    assert RecipeProcedure(recipe, 1, tmp_path).choose_splits(job).training(job.rand).task.rules == stored.rules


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
