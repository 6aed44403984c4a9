from __future__ import annotations

from quorate.tasks.columns.tables import find_files
from quorate.tasks.readers import recorded_files


def test_files_matched_by_a_glob_are_recorded(tmp_path):
    for name in ("a.csv", "b.csv", "c.txt"):
        (tmp_path / name).write_text("x\n1\n")
    (tmp_path / "folder.csv").mkdir()
    with recorded_files() as files:
        assert find_files(tmp_path, ["*.csv", "c.txt"]) == [tmp_path / name for name in ("a.csv", "b.csv", "c.txt")]
    assert files == {str(tmp_path / name) for name in ("a.csv", "b.csv", "c.txt")}
