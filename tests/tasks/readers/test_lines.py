from __future__ import annotations

import gzip

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.tasks.readers import lines
from quorate.tasks.readers.lines import bad_line, excerpt, read_lines


def write(path, content: bytes):
    path.write_bytes(gzip.compress(content, mtime=0) if path.suffix == ".gz" else content)
    return path


@pytest.mark.parametrize("name", ["a", "a.gz"])
def test_counts_lines_from_one_and_takes_both_kinds_of_newline(name, tmp_path):
    path = write(tmp_path / name, "one\r\n\nthr\u00e9e\n".encode())
    assert list(read_lines(path)) == [(1, "one"), (2, ""), (3, "thr\u00e9e")]


def test_an_empty_file_has_no_lines(tmp_path):
    assert list(read_lines(write(tmp_path / "a", b""))) == []


def test_a_text_may_end_without_a_newline(tmp_path):
    assert list(read_lines(write(tmp_path / "a", b"one\ntwo"))) == [(1, "one"), (2, "two")]


PACKED = gzip.compress(b"one\ntwo\n", mtime=0)
HOSTILE = {
    "no text": ("a", b"one\n\xff\xfe\n", ": line 2 is not UTF-8: byte 0xff"),
    "a long line": ("a", b"one\n" + b"x" * 70_000 + b"\n", ": line 2 has more than 65536 characters"),
    "gzip cut short": ("a.gz", PACKED[:-9], " is truncated: its gzip stream has no end"),
    "gzip with a wrong sum": ("a.gz", PACKED[:-8] + bytes(8), " is not a valid gzip file: CRC check failed"),
    "not packed": ("a.gz", b"one\n", " is not a valid gzip file: Not a gzipped file"),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_an_invalid_file_is_refused(case, tmp_path):
    name, content, says = HOSTILE[case]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError) as error:
        list(read_lines(tmp_path / name))
    assert error.value.problem.startswith(f"`{tmp_path / name}`{says}")
    damaged = "get the file again: it is damaged, or of another format than its name says"
    assert error.value.hint == ("save it as UTF-8" if case == "no text" else damaged)


def test_a_decompression_bomb_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "LIMIT", 1000)
    path = write(tmp_path / "a.gz", b"0123456789\n" * 10_000)
    with pytest.raises(DataError) as error:
        list(read_lines(path))
    assert str(error.value) == f"`{path}` decompresses to more than 1000 bytes\nhint: split the file"


def test_oversized_file_is_refused_before_the_first_line(tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "LIMIT", 5)
    with pytest.raises(DataError, match="has more than 5 bytes"):
        next(read_lines(write(tmp_path / "a", b"123\n45\n")))


def test_refuses_a_missing_file(tmp_path):
    with pytest.raises(DataError) as error:
        list(read_lines(tmp_path / "a"))
    assert error.value.problem == f"`{tmp_path / 'a'}` does not exist, or is not a file"


def test_an_excerpt_is_short_and_printable(tmp_path):
    assert excerpt("") == "nothing"
    assert excerpt("\x1b[31m\u202e\ud7ff") == "`\\x1b[31m\\u202e\\ud7ff`"
    assert len(excerpt("x" * 1000)) == 42
    assert bad_line(tmp_path, 7, "is odd").problem == f"`{tmp_path}`: line 7 is odd"


@given(
    content=st.binary(max_size=40).filter(lambda each: each[:2] not in (b"\xff\xfe", b"\xfe\xff")), packed=st.booleans()
)
@settings(deadline=None)
def test_noise_gives_a_data_error_or_lines(content, packed, tmp_path_factory):
    path = tmp_path_factory.mktemp("noise") / ("a.gz" if packed else "a")
    path.write_bytes(content)
    problem = found = None
    try:
        found = "\n".join(text for _, text in read_lines(path))
    except DataError as error:
        problem = error.problem
    if found is None:
        assert str(path) in problem
    else:
        assert found == content.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n")
