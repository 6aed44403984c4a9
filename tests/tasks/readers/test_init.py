from __future__ import annotations

from pathlib import Path

import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks.readers import find, open_file, recorded_files, require_labels


def test_finds_the_first_name_that_is_there(tmp_path):
    (tmp_path / "b.gz").write_bytes(b"")
    assert find(tmp_path, "b", "b.gz") == tmp_path / "b.gz"
    (tmp_path / "b").write_bytes(b"")
    assert find(tmp_path, "b", "b.gz") == tmp_path / "b"


def test_the_files_that_a_task_finds_are_recorded_while_that_is_wanted(tmp_path):
    for name in ("a", "b", "c"):
        (tmp_path / name).write_bytes(b"")
    find(tmp_path, "a")
    with recorded_files() as names:
        find(tmp_path, "nothing", "b")
    find(tmp_path, "c")
    assert names == {str(tmp_path / "b")}


def test_a_missing_data_folder_is_reported():
    with pytest.raises(DataError) as error:
        find(None, "a9a")
    assert str(error.value) == (
        "this task reads files, but no data folder was given\nhint: give --data FOLDER or set QUORATE_DATA"
    )


def test_a_data_folder_that_does_not_exist_is_reported(tmp_path):
    with pytest.raises(DataError) as error:
        find(tmp_path / "nowhere", "a9a")
    assert error.value.problem == f"data folder `{tmp_path / 'nowhere'}` does not exist"


def test_missing_files_are_named(tmp_path):
    (tmp_path / "a").mkdir()
    with pytest.raises(DataError) as error:
        find(tmp_path, "a", "a.gz")
    assert str(error.value) == (
        f"data folder `{tmp_path}` holds no `a` or `a.gz`\nhint: put the file there, or give another --data FOLDER"
    )


def test_opening_a_folder_is_a_data_error(tmp_path):
    with pytest.raises(DataError) as error, open_file(tmp_path):
        pass
    assert error.value.problem == f"`{tmp_path}` does not exist, or is not a file"


def test_an_error_of_the_operating_system_names_the_file(tmp_path):
    (tmp_path / "a").write_bytes(b"")
    with pytest.raises(DataError) as error, open_file(tmp_path / "a"):
        raise OSError(5, "Input/output error")
    assert error.value.problem == f"`{tmp_path / 'a'}` can't be read: Input/output error"


@pytest.mark.parametrize(
    ("labels", "samples", "says"),
    [
        ([0, 9, 1], 3, None),
        ([0, 9, 10], 3, "`y`: label 10 of sample 2 is not in 0 ... 9"),
        ([0, 9], 3, "`y` holds 2 labels for 3 images"),
    ],
)
def test_labels_are_counted_and_bounded(labels, samples, says):
    y, path = torch.tensor(labels, dtype=torch.uint8), Path("y")
    if says is None:
        require_labels(path, y, samples, 10)
    else:
        with pytest.raises(DataError) as error:
            require_labels(path, y, samples, 10)
        assert error.value.problem == says
