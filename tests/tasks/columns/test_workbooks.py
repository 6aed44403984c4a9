import zipfile

import pytest
import xlsxwriter

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns import workbooks
from quorate.tasks.columns.files import read

pytestmark = pytest.mark.processes


def workbook(path, *cells):
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        for row, values in enumerate([["age", "kind"], [1, "a"], [2, "b"], [3, "a"]]):
            sheet.write_row(row, 0, values)
        for cell in cells:
            sheet.write(*cell)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("column", [60, 16_383])
def test_a_cell_far_from_the_table_is_refused(tmp_path, column):
    with pytest.raises(DataError, match=r"to read.*\nhint: delete cells that lie far outside"):
        read(workbook(tmp_path / "a.xlsx", (1_048_575, column, "note")))


def test_rows_keep_their_numbers_after_empty_ones(tmp_path):
    table = read(workbook(tmp_path / "a.xlsx", (9999, 0, 4), (9999, 1, "b")))
    assert table.columns["age"].as_text().to_list() == ["1", "2", "3", "4"]
    assert [table.place(row) for row in range(4)] == [2, 3, 4, 10_000]


def test_a_long_text_that_many_cells_share_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "WORKBOOK_BYTES", 150 << 20)
    text = "x" * 32_000
    with pytest.raises(DataError, match="of memory to read"):
        read(workbook(tmp_path / "a.xlsx", *((row, 2, text) for row in range(10_000))))


def test_repeated_rows_of_an_open_document_are_refused(tmp_path):
    cell = '<table:table-cell office:value-type="float" office:value="1" table:number-columns-repeated="90"/>'
    row = f'<table:table-row table:number-rows-repeated="1000000">{cell}</table:table-row>'
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        archive.writestr("content.xml", f'<office:body><table:table table:name="a">{row}</table:table></office:body>')
    with pytest.raises(DataError, match="of memory to read"):
        read(tmp_path / "a.ods")


def test_an_archive_that_expands_too_much_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "FREE_EXPANSION", 1000)
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("xl/sharedStrings.xml", b" " * 10**6)
    with pytest.raises(DataError, match="over 200 times its size"):
        read(tmp_path / "a.xlsx")


def test_a_reader_that_sleeps_is_ended(tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text("import threading; threading.Event().wait()")
    monkeypatch.setattr(workbooks, "_SCRIPT", tmp_path / "script.py")
    monkeypatch.setattr(limits, "WORKBOOK_IDLE_SECONDS", 0.1)
    monkeypatch.setattr(workbooks, "_SLOWEST", 10)
    with pytest.raises(DataError, match="stopped making progress"):
        read(workbook(tmp_path / "a.xlsx"))


def test_the_reader_makes_no_backtraces(tmp_path, monkeypatch):
    (tmp_path / "script.py").write_text("import os, sys; sys.exit('backtrace=' + os.environ['RUST_BACKTRACE'])")
    monkeypatch.setattr(workbooks, "_SCRIPT", tmp_path / "script.py")
    monkeypatch.setenv("RUST_BACKTRACE", "1")
    with pytest.raises(DataError, match="backtrace=0"):
        read(workbook(tmp_path / "a.xlsx"))
