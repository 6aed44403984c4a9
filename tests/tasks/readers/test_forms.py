"""Each reader on the forms in which editors and spreadsheets save its files: the clean file's result or a line."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
import zipfile
from collections import Counter
from itertools import islice

import pytest
import torch

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.federated.availability.trace import trace
from quorate.tasks.readers.census import read_census
from quorate.tasks.readers.click_logs import HEADER as CLICKS
from quorate.tasks.readers.click_logs import read_criteo, read_one_hot
from quorate.tasks.readers.libsvm import read_libsvm
from quorate.tasks.readers.lines import read_lines
from quorate.tasks.readers.plays import read_turns
from quorate.tasks.readers.ratings import read_ratings

PERSON = (
    "39, State-gov, 77516, Bachelors, 13, Never-married, Adm-clerical, Husband, White, Male, 2174, 0, 40, Cuba, <=50K"
)


def availability(path):
    return [vars(trace(client, Rand(0), file=path, folder=path.parent)) for client in range(3)]


READERS = {
    "ratings": (read_ratings, "userId,movieId,rating,timestamp\n1,31,2.5,1260759144\n7,1029,5.0,1260759179\n"),
    "clicks": (
        lambda path: read_criteo(path, 10),
        ",".join(CLICKS)
        + "\n"
        + "".join(f"{n},{n % 2},{','.join('5' * 13)},{','.join(['68fd1e64'] * 26)}\n" for n in (1, 2)),
    ),
    "one-hot": (lambda path: read_one_hot(path, 10), "0 1:1 6:1\n1 13:1 6:1\n"),
    "census": (read_census, f"{PERSON}\n{PERSON.replace('<=', '>')}\n"),
    "libsvm": (lambda path: read_libsvm(path, 123, torch.float32), "1 1:0.5 6:1\n-1 3:1 6:1\n"),
    "play": (read_turns, "Anna:\nThe rain stays away.\nStill.\n\nBert:\nCome inside.\n"),
    "availability": (availability, "client,from,until\n0,0,10.5\n2,5,7\n"),
}


SAMPLES = {  # of real data: a file, and how many of its first lines are read
    "ratings": ("movielens/ratings.csv", 20),
    "clicks": ("clicks/criteo-tiny/train.tiny.csv", 5),
    "one-hot": ("clicks/ipinyou-sample/train.fm.txt.gz", 10),
    "census": ("adult/adult.data", 20),
    "libsvm": ("libsvm/a9a", 20),
    "play": ("shakespeare/tiny_shakespeare.txt", 22),
}


def rows(change):
    """Change every line, but those of a play, which is no table."""
    return lambda text: "".join(f"{change(line)}\n" for line in text.splitlines())


def separated(by):
    return rows(lambda line: re.sub(", ?", by, line))


def reordered(line):
    first, *others = re.split(", ?", line)
    return ",".join([*others, first])


def zipped(text):
    held = io.BytesIO()
    with zipfile.ZipFile(held, "w") as archive:
        archive.writestr("data.csv", text)
    return held.getvalue()


ANY = {  # of all text
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16, little-endian": lambda text: b"\xff\xfe" + text.encode("utf-16-le"),
    "UTF-16, big-endian": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "UTF-16, little-endian, without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-16, big-endian, without a mark": lambda text: text.encode("utf-16-be"),
    "UTF-16 of Windows": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "Windows line ends": lambda text: text.replace("\n", "\r\n"),
    "old Mac line ends": lambda text: text.replace("\n", "\r"),
    "two kinds of line ends": lambda text: text.replace("\n", "\r\n", 1),
    "no last newline": lambda text: text.removesuffix("\n"),
    "blank lines at the end": lambda text: text + "\n\n",
    "blanks in the last line": lambda text: text + "   \n",
    "blank line at the top": lambda text: "\n" + text,
    "blanks in blank lines": lambda text: f" \n{text.replace(chr(10) * 2, f'{chr(10)} {chr(9)}{chr(10)}')}\t\n",
    "gzip": lambda text: gzip.compress(text.encode()),
    "gzip without its ending": lambda text: gzip.compress(text.encode("utf-8-sig")),
    "the end of a file in DOS": lambda text: text + "\x1a",
    "Latin-1": lambda text: text.encode() + b"\xe9\n",
    "zeros after a crash": lambda text: text + "\0" * 64,
    "zip": zipped,
    "an old workbook": lambda text: b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(512),
    "rich text": lambda text: "{\\rtf1\\ansi " + text.replace("\n", "\\par\n") + "}",
    "xz": lambda text: lzma.compress(text.encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "the page of a login": lambda text: "<!DOCTYPE html>\n<html><body>Sign in</body></html>\n",
    "a pointer of Git LFS": lambda text: "version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n",
    "an empty file": lambda text: "",
}
SPARSE = {  # of rows `label index:value ...`
    "tabs between features": lambda text: text.replace(" ", "\t"),
    "two blanks between features": lambda text: text.replace(" ", "  "),
    "blanks at row starts": rows(lambda line: f"  {line}"),
}
TABLES = {  # of cells separated by commas
    "semicolons": separated(";"),
    "tabs": separated("\t"),
    "bars": separated("|"),
    "blanks after commas": separated(", "),
    "quoted cells": rows(lambda line: ",".join(f'"{cell}"' for cell in re.split(", ?", line))),
    "blank rows between": lambda text: text.replace("\n", "\n\n"),
    "rows of empty cells": lambda text: text + re.sub("[^,\n]", "", text.splitlines()[0]) + "\n",
    "empty cells at row ends": rows(lambda line: f"{line},,"),
    "semicolons and decimal commas": lambda text: re.sub(r"(?<=\d)\.(?=\d\b)", ",", separated(";")(text)),
    "titles above": lambda text: f"Export of 22 December\n\n{text}",
    "a separator as Excel writes it": lambda text: "sep=;\n" + separated(";")(text),
    "whole numbers of pandas": lambda text: re.sub(r"(?m)(?<=,)( ?\d{1,5})(?=,)", r"\1.0", text),
    "exponents": lambda text: re.sub(r"(?<=,)( ?[1-9])(?=,)", r"\1E+00", text),
    "a row of totals": lambda text: text + "Total," + ",".join("9" for _ in text.splitlines()[0].split(",")[1:]) + "\n",
    "a last row cut short": lambda text: text[: text.rindex(",")],
}
HEADED = {
    "another order of columns": rows(reordered),
    "a further column": rows(lambda line: f"{line},x"),
    "upper case in the header": lambda text: text.replace(text.splitlines()[0], text.splitlines()[0].upper(), 1),
    "words in the header": lambda text: (
        re.sub(r"(?<=[a-z])(?=[A-Z])", " ", text.splitlines()[0]) + text[text.index("\n") :]
    ),
    "a missing column": rows(lambda line: line.rpartition(",")[0]),
}
REFUSED = {
    *("Latin-1", "zeros after a crash", "zip", "an old workbook", "rich text", "xz", "bzip2", "the page of a login"),
    *("a pointer of Git LFS", "an empty file", "a row of totals", "a last row cut short", "a missing column"),
}
CASES = [
    (reader, form)
    for reader in READERS
    for form in (
        *ANY,
        *(SPARSE if reader in ("one-hot", "libsvm") else ()),
        *(TABLES if reader in ("ratings", "clicks", "census", "availability") else ()),
        *(HEADED if reader in ("ratings", "clicks", "availability") else ()),
    )
]


def listed(value):
    """Return tensors, and tuples and mappings of them, as lists."""
    if isinstance(value, tuple):
        return [listed(each) for each in value]
    if isinstance(value, dict):
        return {name: listed(each) for name, each in value.items()}
    return value.tolist() if isinstance(value, torch.Tensor) else value


def outcome(reader, path):
    """What the reader returns, or the message that names the file and what to do."""
    try:
        return listed(READERS[reader][0](path))
    except DataError as error:
        return error


def check(reader, clean, folder, form):
    """Check the outcome for a clean text, saved in one of the forms."""
    (folder / "clean").write_text(clean)
    content = (ANY | SPARSE | TABLES | HEADED)[form](clean)
    path = folder / ("saved.gz" if form == "gzip" else "saved")
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    found = outcome(reader, path)
    if form in REFUSED:
        assert isinstance(found, DataError)
        assert str(path) in found.problem
        assert found.hint
    else:
        assert found == outcome(reader, folder / "clean")


@pytest.mark.parametrize(("reader", "form"), CASES)
def test_each_file_variant_reads_like_the_clean_file_or_names_the_cause(tmp_path, reader, form):
    check(reader, READERS[reader][1], tmp_path, form)


@pytest.mark.slow
@pytest.mark.parametrize("reader", [pytest.param(each, marks=pytest.mark.data(SAMPLES[each][0])) for each in SAMPLES])
def test_real_data_in_all_forms(tmp_path, data_folder, reader):
    file, count = SAMPLES[reader]
    clean = "".join(f"{line}\n" for _, line in islice(read_lines(data_folder / file), count))
    for form in [form for each, form in CASES if each == reader]:
        check(reader, clean, tmp_path, form)


def test_each_reader_is_tested_on_25_forms():
    assert min(Counter(reader for reader, _ in CASES).values()) >= 25
