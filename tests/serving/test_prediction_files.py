import csv
import io
import zipfile

import numpy as np
import pytest
import torch
from python_calamine import CalamineWorkbook

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.serving.prediction_files import as_table, read, require_room, to_csv, write_table
from quorate.tasks.data.new_rows import NewRows


def test_no_header_or_cell_of_csv_is_a_formula_or_ends_its_row():
    text = to_csv({"=key": ["a\r=1", " @b", 'c\n"'], "prediction": [-1, 2.5, float("nan")]})
    rows = list(csv.reader(io.StringIO(text, newline="")))
    assert rows == [["'=key", "prediction"], ["a\r=1", "-1"], ["' @b", "2.5"], ['c\n"', "nan"]]


def test_a_workbook_holds_texts_as_they_are_and_numbers_that_are_not_finite(tmp_path):
    keys = ["{=1+1}", "=1+1", "<r></si><si><t>x</t></r>", "mailto:a"]
    write_table(tmp_path / "p.xlsx", {"{=A1}": keys, "prediction": [float("nan"), float("-inf"), 2.5, 1]})
    rows = CalamineWorkbook.from_path(tmp_path / "p.xlsx").get_sheet_by_index(0).to_python()
    assert rows == [["{=A1}", "prediction"], *map(list, zip(keys, ["nan", "-inf", 2.5, 1], strict=True))]
    with zipfile.ZipFile(tmp_path / "p.xlsx") as archive:
        assert b"<f" not in archive.read("xl/worksheets/sheet1.xml")


@pytest.mark.parametrize(
    ("table", "says"),
    [
        ({"prediction": range(1_048_576)}, "1,048,576 rows"),
        ({str(number): [1] for number in range(16_385)}, "16,385 columns"),
        ({"key": ["a", "x" * 32_768]}, "32,768 characters in row 3"),
    ],
)
def test_what_a_sheet_cannot_hold_is_refused(tmp_path, table, says):
    with pytest.raises(DataError, match=rf"{says}.*\nhint: --out .*p\.csv"):
        write_table(tmp_path / "p.xlsx", table)
    assert not list(tmp_path.iterdir())
    require_room(tmp_path / "p.xlsx", 1_048_575, 16_384)
    require_room(tmp_path / "p.csv", 10**9)


def test_keys_are_kept_if_their_column_is_called_prediction():
    table = as_table(NewRows(torch.zeros(1, 1), key="prediction", keys=["k"]), [torch.tensor(1)])
    assert table == {"prediction (key)": ["k"], "prediction": (1,)}


def test_arrays_are_judged_by_their_decompressed_size(tmp_path, monkeypatch):
    np.savez_compressed(tmp_path / "x.npz", x=np.zeros(10**5))
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**5)
    with pytest.raises(DataError, match="at least 800 kB of memory"):
        read(tmp_path / "x.npz")
