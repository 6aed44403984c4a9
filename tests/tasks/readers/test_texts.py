"""Bytes become the text that was written, or the message names the cause."""

import codecs
import io

import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns.files import read
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.readers import texts
from quorate.tasks.readers.texts import detect_encoding, read_utf8

# The last two are valid UTF-8 in part, if they are written in Windows-1252.
WORDS = ["Müller", "€", "12 €", "µg", "½", "É", "ÄÖÜ", "°C", "„Gruß“ ü ü", "CAFÉ\u00a0! é é"]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]


def read_names(path, content, **options):
    path.write_bytes(content)
    return read(path, **options).columns["name"].as_text().to_list()


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_short_table_has_the_letters_that_were_written(tmp_path, encoding):
    for word in WORDS:
        assert read_names(tmp_path / "a.csv", f"name,age\n{word},5\n".encode(encoding)) == [word]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_first_characters_do_not_decide_against_utf8(encoding):
    for first in ["BMI", "ID3", *map(chr, [*range(1, 256), 0x20AC, 0x6771, 0x1F600])]:
        assert detect_encoding(io.BytesIO(f"{first}ü".encode(encoding))) == "utf-8-sig"


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_a_late_letter_decides(tmp_path, monkeypatch, encoding):
    for size in range(400, 416):  # one of these pieces would end within the letter
        monkeypatch.setattr(texts, "_PIECE", size)
        content = ("name,age\n" + "Ann,5\n" * 67 + "Zoë,7\n").encode(encoding)
        assert read_names(tmp_path / "a.csv", content) == ["Ann"] * 67 + ["Zoë"]


@pytest.mark.parametrize(
    "start",
    [codecs.BOM_UTF8 + b"name,age\nAnn,5\n", "name,age\nZoë,5\n".encode(), "name,age\nВера,5\n".encode()],  # noqa: RUF001
)
def test_utf8_with_a_damaged_byte_is_refused(tmp_path, start):
    with pytest.raises(DataError, match="is partly UTF-8, but line 3 is not: byte 0xfc"):
        read_names(tmp_path / "a.csv", start + b"M\xfcller,7\n")


def test_a_stored_run_or_a_named_encoding_reads_mixed_encodings_as_windows_1252(tmp_path):
    content = "name,age\nZoë,5\n".encode() + b"M\xfcller,7\n"
    assert read_names(tmp_path / "a.csv", content, encoding="cp1252") == ["ZoÃ«", "Müller"]
    with use_split_options(SplitOptions(before_0_10=True)):
        assert read_names(tmp_path / "a.csv", content) == ["ZoÃ«", "Müller"]


def test_prose_loses_only_its_damaged_character(tmp_path):
    (tmp_path / "a.txt").write_bytes("Größe über".encode() + b"\xfc")
    text, guess = read_utf8(tmp_path / "a.txt")
    assert (text.decode(), guess) == ("Größe über\ufffd", "with U+FFFD in place of damaged characters")
