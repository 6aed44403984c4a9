from __future__ import annotations

import json
import os
import resource
import tomllib
from pathlib import Path

import pytest

from quorate.core import files
from quorate.core.errors import DataError, RunError
from quorate.core.files import (
    WriteError,
    parse_toml,
    private_folder,
    quote_path,
    require_replaceable,
    write_atomically,
    write_json,
)


def test_a_file_is_written_and_no_temporary_one_remains(tmp_path):
    write_atomically(tmp_path / "a", b"one")
    write_atomically(tmp_path / "a", b"two")
    write_json(tmp_path / "b", {"x": [1, None]})
    assert (tmp_path / "a").read_bytes() == b"two"
    assert json.loads((tmp_path / "b").read_text()) == {"x": [1, None]}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]


@pytest.mark.parametrize("where", ["fsync", "replace"])
def test_a_crash_on_the_way_leaves_the_old_file(where, monkeypatch, tmp_path):
    write_atomically(tmp_path / "a", b"old")

    def crash(*_):
        raise OSError("no space left on device")

    monkeypatch.setattr(files.os, where, crash)
    with pytest.raises(OSError, match="no space left"):
        write_atomically(tmp_path / "a", b"new and longer")
    assert (tmp_path / "a").read_bytes() == b"old"


def test_a_temporary_file_of_a_crashed_process_does_no_harm(tmp_path):
    (tmp_path / f".a.{os.getpid()}.part").write_bytes(b"left by a killed process that had the same number")
    write_atomically(tmp_path / "a", b"new")
    assert [path.name for path in tmp_path.iterdir()] == ["a"]
    assert (tmp_path / "a").read_bytes() == b"new"


def test_nan_and_infinity_are_written_as_json_null(tmp_path):
    value = {"a": [float("nan"), 1.5, (float("inf"),)], "b": {"c": None, "d": True}}
    write_json(tmp_path / "x.json", value)
    assert json.loads((tmp_path / "x.json").read_text()) == {"a": [None, 1.5, [None]], "b": {"c": None, "d": True}}


def test_a_file_that_cannot_be_written_is_named_and_stays(tmp_path):
    (tmp_path / "file").write_text("before")
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limit[1]))
    try:
        with pytest.raises(WriteError) as error:
            write_atomically(tmp_path / "file", bytes(5000))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limit)
    assert str(error.value).startswith(f"`{tmp_path / 'file'}` can't be written: File too large\nhint: free")
    assert isinstance(error.value, OSError)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert (tmp_path / "file").read_text() == "before"


def test_paths_are_shell_quoted_only_where_needed():
    assert [quote_path(Path(each)) for each in ("runs/a-1", "Büro/a", "my run")] == ["runs/a-1", "Büro/a", "'my run'"]


@pytest.mark.parametrize("name", ["mine.toml", "run.json", "parameters.safetensors", "checkpoints/step-1.safetensors"])
def test_recipes_and_parts_of_runs_are_not_overwritten(name, tmp_path):
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "run.json").write_text("{}")
    (tmp_path / name).write_text("")
    with pytest.raises(RunError, match="would be lost"):
        require_replaceable(tmp_path / name)
    for free in ("report.html", "new.toml", "model.safetensors"):
        require_replaceable(tmp_path / free)


@pytest.mark.parametrize("text", ["a = " + "[" * 10_000, ".".join("a" * 100_000) + " = 1", "a = " + "{a=" * 10_000])
def test_deeply_nested_toml_is_a_decode_error(text):
    with pytest.raises(tomllib.TOMLDecodeError):
        parse_toml(text)


def test_a_private_folder_is_closed_to_others_with_what_it_held_before(tmp_path):
    home = tmp_path / "home"
    (home / "run").mkdir(parents=True)
    for path in (home / "key", home / "run" / "memory"):
        path.write_text("old")
        path.chmod(0o644)
    with private_folder(home):
        (home / "run" / "new").write_text("new")
    modes = {str(path.relative_to(home)): path.stat().st_mode & 0o777 for path in (home, *home.rglob("*"))}
    assert modes == {".": 0o700, "run": 0o700, "key": 0o600, "run/memory": 0o600, "run/new": 0o600}


def test_a_folder_that_others_share_keeps_its_permissions(tmp_path):
    for name in ("key", "letter"):
        (tmp_path / name).write_text("old")
        (tmp_path / name).chmod(0o644)
    tmp_path.chmod(0o755)
    with private_folder(tmp_path, lambda name: name == "key"):
        pass
    assert [path.stat().st_mode & 0o777 for path in (tmp_path, tmp_path / "key", tmp_path / "letter")] == [
        0o755,
        0o600,
        0o644,
    ]


def test_files_of_settings_are_read_up_to_their_limit(tmp_path, monkeypatch):
    with (tmp_path / "huge.toml").open("wb") as file:
        file.truncate(6 * 10**9)
    for path in (tmp_path / "huge.toml", Path("/dev/zero")):
        with pytest.raises(DataError, match="has more than 8,388,608 bytes"):
            files.read_text(path)
    monkeypatch.setattr(files, "_PIPE_MILLISECONDS", 0)
    os.mkfifo(tmp_path / "pipe.toml")
    with pytest.raises(DataError, match="a pipe to which nothing is written"):
        files.read_text(tmp_path / "pipe.toml")
    reading, writing = os.pipe()
    os.write(writing, b"a = 1")
    os.close(writing)
    assert files.read_text(Path(f"/dev/fd/{reading}")) == "a = 1"
    os.close(reading)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("a = {" + "b." * 200 + "c = 1}", "more than 100 parts"),
        ('"=".' * 200 + "c = 1", "more than 100 parts"),
        ("a = " + "[" * 150 + "]" * 150, "nested too deeply"),
        ("a = " + "9" * 5000, "too many digits"),
        ("a = [0x" + "f" * 5000 + "]", "too many digits"),
        (f"[{'a.' * 99}a]\n" * 5001, "more than 500,000 keys"),
    ],
    ids=["inline", "quoted", "lists", "decimal", "hexadecimal", "keys"],
)
def test_toml_beyond_its_limits_is_refused(text, says):
    with pytest.raises(tomllib.TOMLDecodeError, match=says):
        files.parse_toml(text)


def test_dots_in_comments_strings_and_numbers_are_no_keys():
    dots = "a." * 200
    text = f"# {dots}\na = '''\n{dots}'''\nb = \"\\\"{dots}\"\nc = [\n{'1.5, ' * 200}]"
    assert files.parse_toml(text) == {"a": dots, "b": f'"{dots}', "c": [1.5] * 200}
