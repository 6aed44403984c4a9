"""Streamed click logs: their features, forms of files, and bad rows."""

from __future__ import annotations

import gzip

import pytest
import torch

from quorate.core.errors import DataError, QuorateError
from quorate.core.prng import Rand
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.embeddings.row_hashing import find_distinct
from quorate.tasks.sparse_clicks import log_odds
from quorate.tasks.streamed_clicks import compute_log_odds, streamed_clicks
from quorate.tasks.streaming import blocks
from tests.tasks.streaming.logs import HEADER, SETTINGS, hash_cell, hash_rows, join, make_rows

ROWS = make_rows()
TABLE = [HEADER, *ROWS]
FORMS = {
    "plain": join(TABLE).encode(),
    "tabs, gzip": gzip.compress(join(TABLE, "\t").encode()),
    "Windows": join(TABLE, end="\r\n").encode("utf-8-sig") + b"\x1a",
    "old Mac": join(TABLE, end="\r").encode(),
    "UTF-16": join(TABLE, "\t", "\r\n").encode("utf-16"),
    "no last line end": join(TABLE, "|").encode()[:-1],
    "decimal commas": ("sep=;\n" + join(TABLE, ";").replace("0.5", "0,5")).encode(),
    "title and blank rows": ("Clicks of May\n\n" + join(TABLE, end="\n,,,,\n\n")).encode(),
    "quoted": join([[f'"{cell}"' for cell in row] for row in TABLE]).encode(),
    "separate accents": join(TABLE).replace("ü", "u\u0308").encode(),
    "blanks": join(TABLE, ", ").encode(),
    "a separator at the end": join(TABLE, end=",\n").encode(),
    "other order": join([[name.upper() for name in HEADER[::-1]], *(row[::-1] for row in ROWS)]).encode(),
    "pandas": join([HEADER, *([a, str(b == "1"), c or "NA", d, f"{e}.0"] for a, b, c, d, e in ROWS)]).encode(),
}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1500)


@pytest.mark.integration
@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_file_has_the_features_of_a_plain_loop(form, tmp_path):
    (tmp_path / "log").write_bytes(FORMS[form])
    task = streamed_clicks(data=tmp_path, file="log", **SETTINGS)
    train = task.train.load(0, len(task.train))
    assert (len(train), len(task.test)) == (120, 20)
    assert torch.cat([train.x, task.test.x]).tolist() == hash_rows(ROWS)
    assert torch.cat([train.y, task.test.y]).tolist() == [int(row[1]) for row in ROWS]


def test_any_range_of_several_files_can_be_read(tmp_path):
    (tmp_path / "day_2").write_bytes(gzip.compress(join(TABLE[:91]).encode()))
    (tmp_path / "day_10").write_text(join(ROWS[90:], "\t"))
    (tmp_path / "test").write_text(join(TABLE))
    task = streamed_clicks(data=tmp_path, file="day_*", test_file="test", columns=HEADER, **SETTINGS)
    assert "the first 20 of the 140 rows" in task.notes[0]
    assert task.notes[2] == "columns that are not used: id"
    for start, stop in ((0, 1), (70, 90), (89, 91), (90, 140), (139, 140)):
        assert task.train.load(start, stop).x.tolist() == hash_rows(ROWS[start:stop])
    (tmp_path / "day_10").write_text(join(ROWS[90:100], "\t"))
    with pytest.raises(DataError, match="has lost rows since the run began"):
        task.train.load(90, 140)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rows", "numbers", "note"),
    [
        (ROWS, ["price"], None),
        ([[*row[:2], str(n / 4), *row[3:]] for n, row in enumerate(ROWS)], ["price"], None),
        ([[*row[:2], str(n / 4), *row[3:]] for n, row in enumerate(ROWS)], [], "`price` has decimal numbers"),
    ],
)
def test_numbers_that_are_hashed_as_categories_are_noted(rows, numbers, note, tmp_path):
    (tmp_path / "log").write_text(join([HEADER, *rows]))
    (tmp_path / "test").write_text(join(TABLE))
    notes = streamed_clicks(data=tmp_path, file="log", test_file="test", numbers=numbers).notes[3:]
    assert [note in each for each in notes] == [True] * (note is not None)


@pytest.mark.parametrize("reverse", [False, True])
def test_rows_that_are_sorted_by_their_label_are_refused(reverse, tmp_path):
    (tmp_path / "log").write_text(join([HEADER, *sorted(ROWS, key=lambda row: row[1], reverse=reverse)]))
    (tmp_path / "test").write_text(join(TABLE))
    with pytest.raises(DataError, match="the label that comes last"):
        streamed_clicks(data=tmp_path, file="log", test_file="test")


@pytest.mark.parametrize("read", [int, str])
def test_rows_that_are_sorted_by_their_user_are_refused_if_that_is_a_feature(read, tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 1 << 20)
    (tmp_path / "log").write_text(join([HEADER, *sorted(ROWS, key=lambda row: read(row[4]))]))
    with pytest.raises(DataError, match="sorted by `user`"):
        streamed_clicks(data=tmp_path, file="log")
    streamed_clicks(data=tmp_path, file="log", ignore=["user"])


@pytest.mark.parametrize(("low", "step"), [(0.01, 0.001), (2000, 1)])
def test_numbers_in_a_narrow_range_get_bins_of_their_own(low, step, tmp_path):
    rows = [[*row[:2], f"{low + step * (n % 20):g}", *row[3:]] for n, row in enumerate(ROWS)]
    (tmp_path / "log").write_text(join([HEADER, *rows]))

    def list_bins(**settings):
        task = streamed_clicks(data=tmp_path, file="log", numbers=["price"], **settings)
        return task.train.load(0, 20).x[:, 0].tolist(), task

    bins, task = list_bins()
    assert len(set(bins)) >= 18
    assert task._read_rows(tmp_path / "log").x[:20, 0].tolist() == bins
    assert list_bins(scales=task.settled["scales"])[0] == bins
    with use_split_options(SplitOptions(before_0_10=True)):
        assert len(set(list_bins()[0])) == 1


@pytest.mark.parametrize("end", ["\n", "\t\n"])
def test_criteos_files_need_no_header(end, tmp_path):
    rows = [[str(row % 2), "", *[str(row)] * 12, *[f"{row:08x}"] * 25, ""] for row in range(10)]
    (tmp_path / "day").write_text(join(rows, "\t", end))
    x = streamed_clicks(data=tmp_path, file="day", bits=62).test.x
    names = [f"i{number}" for number in range(1, 14)] + [f"c{number}" for number in range(1, 27)]
    cells = zip(names, rows[-1][1:], strict=True)
    assert set(x[-1].tolist()) == {2**62, *(hash_cell(name, cell, 62, name[0] == "i") for name, cell in cells)}


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"r,1,2,a", "has 4 columns instead of 5"),
        (b"r,1,2,a,b,c\nr,1,2,a", "has 6 columns instead of 5"),
        (b"r,1,2,a,b,\nr,1,2,a", None),
        (b"r,2,2,a,b", "has `2` as `click`, which is neither 0 nor 1"),
        (b"r,,2,a,b", "has nothing as `click`"),
        (b"id,click,price,site,user", "has `click` as `click`"),
        (b"r,1,cheap,a,b", "has `cheap` as `price`, which is not a finite number"),
        (b"r,1,inf,a,b", "has `inf` as `price`"),
        (b'r,1,2,a,"b\nc"', "opens a quotation"),
        (b"r,1,2,\xfc,b", "is not UTF-8: byte 0xfc"),
    ],
)
def test_a_bad_row_is_named_by_file_and_line(line, problem, tmp_path):
    (tmp_path / "log").write_bytes(join(TABLE[:100]).encode() + b"\n" + line + b"\n" + join(TABLE[100:]).encode())
    with pytest.raises(DataError) as error:
        streamed_clicks(data=tmp_path, file="log", **SETTINGS)
    assert f"`{tmp_path / 'log'}`: line {f'102 {problem}' if problem else '103 has 4'}" in error.value.problem


@pytest.mark.parametrize(
    ("content", "settings", "problem"),
    [
        (b"", {}, "has no rows"),
        (join([HEADER]).encode(), {}, "has a header, but no rows"),
        (join(ROWS).encode(), {}, "has no header with a column `label` or `click`"),
        (FORMS["tabs, gzip"][:-20], {}, "is truncated"),
        (FORMS["decimal commas"].replace(b"2500", b"2.500"), {}, "may separate thousands or decimals"),
        (join([HEADER, *sorted(ROWS, key=lambda row: row[1])]).encode(), {}, "both classes are needed"),
        (FORMS["plain"], {"ignore": ["sight"]}, "has no column `sight`"),
        (FORMS["plain"], {"categories": ["click"]}, "`click` is named twice"),
        (FORMS["plain"], {"test_file": "l*"}, "occurs twice"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_files_and_settings_are_refused(content, settings, problem, tmp_path):
    (tmp_path / "log").write_bytes(content)
    with pytest.raises(QuorateError, match=problem):
        streamed_clicks(data=tmp_path, file="log", **SETTINGS | settings)


@pytest.mark.parametrize("largest", [9, 2**62])
def test_distinct_ids_are_those_of_torch(largest):
    ids = largest - torch.randint(10, (7, 5), generator=Rand(0).generator())
    assert all(map(torch.equal, find_distinct(ids), torch.unique(ids, return_inverse=True)))


def test_a_factorisation_machine_is_that_of_sparse_clicks():
    generator = Rand(0).generator()
    rows, x = torch.randn(9, 4, generator=generator), torch.randint(9, (6, 5), generator=generator)
    assert torch.allclose(compute_log_odds(rows, x), log_odds(rows, x), atol=1e-5)
