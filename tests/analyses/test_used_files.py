"""A record holds the inputs of a computation, and not what it has written itself."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.analyses.used_files import is_unchanged, record_files


@pytest.mark.integration
def test_files_that_a_computation_has_written_itself_are_not_its_inputs(tmp_path):
    with record_files("") as files:
        with tempfile.TemporaryDirectory(dir=tmp_path) as folder:
            with suppress(FileNotFoundError):
                Path(folder, "missing").read_text()
            Path(folder, "new").write_text("1")
            Path(folder, "new").rename(tmp_path / "log")
        (tmp_path / "log").read_text()
    assert not [path for path in files if path.startswith(str(tmp_path))]


def test_a_file_that_was_missing_counts(tmp_path):
    with record_files("") as files, suppress(FileNotFoundError):
        (tmp_path / "optional").read_text()
    assert is_unchanged(files)
    (tmp_path / "optional").write_text("1")
    assert not is_unchanged(files)


def test_many_files_are_recorded_as_their_folder(tmp_path):
    paths = [tmp_path / str(number) for number in range(100)]
    for path in paths:
        path.write_text("1")
    with record_files("") as files:
        for path in paths:
            path.read_text()
    assert str(paths[-1]) not in files
    assert is_unchanged(files)
    paths[-1].write_text("22")
    assert not is_unchanged(files)


def test_file_stays_an_input_of_later_computations_in_its_group(tmp_path):
    (tmp_path / "table").write_text("1")
    with record_files(str(tmp_path)):
        (tmp_path / "table").read_text()
    with record_files(str(tmp_path)) as files:
        pass
    assert str(tmp_path / "table") in files
