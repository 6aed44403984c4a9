"""New rows of a table for models that were trained on a data frame."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from quorate.core.doubts import resolve_notes
from quorate.core.errors import DataError
from quorate.tasks import Data
from quorate.tasks.data.new_rows import read_new_rows


class Frame(np.ndarray):
    """What `Data` uses of a pandas frame."""


def frame(values, *columns):
    found = np.array(values).view(Frame)
    found.columns = columns
    return found


TRAIN = Data(frame([[40.0, 22.5], [60.0, 30.0]], "age", "bmi"), [0, 1])


def read(folder, text, train=TRAIN):
    (folder / "new.csv").write_text(text)
    return read_new_rows(folder / "new.csv", train)


def test_columns_are_found_by_their_names_and_rows_keep_their_keys(tmp_path):
    rows = read(tmp_path, 'ward;patient;BMI;Age\nA;P-7;"22,5";71\nA;P-3;;25\n')
    assert rows.x.nan_to_num(-1).tolist() == [[71.0, 22.5], [25.0, -1.0]]
    assert (rows.key, list(rows.keys)) == ("patient", ["P-7", "P-3"])


def test_boolean_and_integer_columns_are_accepted(tmp_path):
    rows = read(tmp_path, "male,count\nTrue,3\nfalse,4\n", Data(frame([[1, 2]], "male", "count"), [0]))
    assert torch.equal(rows.x, torch.tensor([[1, 3], [0, 4]]))
    assert not rows.keys


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("age,weight\n1,2\n", "no column `bmi`"),
        ("age,bmi\n40,20\nold,20\n", "row 3 has `old` as `age`, which is not a number"),
        ("age,bmi\n", "but no rows"),
    ],
)
def test_mismatching_tables_are_refused(tmp_path, text, says):
    with pytest.raises(DataError, match=says):
        read(tmp_path, text)


def test_a_column_on_another_scale_is_refused_and_an_outlier_is_noted(tmp_path):
    text = "`bmi` reaches 2250, but at most 30 in the training data"
    with pytest.raises(DataError, match=f"{text}\nhint: normalise"):
        resolve_notes(read(tmp_path, "age,bmi\n40,2250\n").notes)
    assert resolve_notes(read(tmp_path, "age,bmi\n40,2250\n41,22\n").notes) == [text]


def test_arrays_have_no_names_of_columns(tmp_path):
    with pytest.raises(DataError, match=r"does not know the names .*\nhint: write the inputs with numpy\.save"):
        read(tmp_path, "a\n1\n", Data([[1.0]], [0]))
