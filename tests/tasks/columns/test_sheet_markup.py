"""Hidden parts of workbooks, and formulas without a stored value."""

import zipfile

import pytest
import xlsxwriter

from quorate.core.errors import DataError
from quorate.tasks.columns.tables import read_rows

pytestmark = pytest.mark.processes


def add_sheet(book, name, rows):
    sheet = book.add_worksheet(name)
    for row, values in enumerate([["age", "kind"], *([30.5 + row, "ab"[row % 2]] for row in range(rows))]):
        sheet.write_row(row, 0, values)
    return sheet


def test_hidden_sheets_are_read_only_by_name_and_hidden_rows_are_noted(tmp_path):
    with xlsxwriter.Workbook(tmp_path / "a.xlsx") as book:
        add_sheet(book, "old", 9).hide()
        add_sheet(book, "older", 8).very_hidden()
        sheet = add_sheet(book, "new", 4)
        sheet.activate()
        for row in (2, 3, 50):
            sheet.set_row(row, options={"hidden": True})
        sheet.set_column(1, 7, options={"hidden": True})
    rows = read_rows(tmp_path, "a.xlsx")
    assert len(rows) == 4
    assert rows.notes == [
        "a.xlsx: left out the hidden sheets `old`, `older`",
        "a.xlsx: read 2 hidden rows like the others",
        "a.xlsx: read 1 hidden column like the others",
    ]
    assert len(read_rows(tmp_path, "a.xlsx", sheet="old")) == 9


def write_formulas(folder, value):
    with xlsxwriter.Workbook(folder / "a.xlsx") as book:
        sheet = add_sheet(book, "rows", 4)
        sheet.write(0, 2, "months")
        for row in range(1, 5):
            sheet.write_formula(row, 2, f"=A{row + 1}*12", None, value)
        sheet.write_formula(5, 0, "=SUM(A2:A5)", None, "")


@pytest.mark.parametrize("value", ["", 0])  # as openpyxl and XlsxWriter store them
def test_formulas_without_a_value_are_refused_unless_their_column_is_ignored(tmp_path, value):
    write_formulas(tmp_path, value)
    with pytest.raises(DataError, match="row 2 has a formula without a stored value as `months`"):
        read_rows(tmp_path, "a.xlsx")
    (tmp_path / "site.toml").write_text('[columns.months]\nkind = "ignore"')
    assert len(read_rows(tmp_path, "a.xlsx")) == 4


def test_formulas_with_a_value_are_read(tmp_path):
    write_formulas(tmp_path, 7)
    assert read_rows(tmp_path, "a.xlsx").columns["months"].values.to_list() == [7] * 4


def test_an_open_document_has_hidden_rows_and_formulas_too(tmp_path):
    def write(last):
        def cell(text):
            return f'<table:table-cell office:value-type="string"><text:p>{text}</text:p></table:table-cell>'

        rows = [
            ("", cell("a") + cell("b")),
            ('table:visibility="filter"', cell("x") + cell("y")),
            ("", cell("z") + (last or cell("w"))),
        ]
        body = "".join(f"<table:table-row {how}>{cells}</table:table-row>" for how, cells in rows)
        with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
            archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
            archive.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
            archive.writestr(
                "content.xml", f'<office:body><table:table table:name="a">{body}</table:table></office:body>'
            )

    write("")
    assert read_rows(tmp_path, "a.ods").notes == ["a.ods: read 1 hidden row like the others"]
    write('<table:table-cell table:formula="of:=1+1"/>')
    with pytest.raises(DataError, match="row 3 has a formula without a stored value as `b`"):
        read_rows(tmp_path, "a.ods")
