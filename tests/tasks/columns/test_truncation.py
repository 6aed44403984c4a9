import gzip

import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data_gate import DataRules

START = "name,age,ward\nZoë Miller,5,east\nBob Smith,6,west\n"
ENCODERS = [str.encode, lambda text: text.encode("utf-16"), lambda text: gzip.compress(text.encode())]


@pytest.fixture(params=["alone", "at a site"])
def count_rows(request, tmp_path):
    def count(content):
        (tmp_path / "a.csv").write_bytes(content)
        if request.param == "alone":
            return len(read_rows(tmp_path, "a.csv"))
        with guard_data(DataRules(tmp_path, never=("ward",))):
            return len(read_rows(tmp_path, "a.csv"))

    return count


@pytest.mark.integration
@pytest.mark.parametrize("end", ["An", "Ann Le", "Ann,", "Ann,7", 'Ann,7,"ea', 'Ann,7,"east\nwi'])
def test_a_file_that_ends_within_a_row_is_truncated(count_rows, end):
    for encode in ENCODERS:
        with pytest.raises(DataError, match=r"is truncated: .*line 4"):
            count_rows(encode(START + end))


def test_a_file_that_ends_within_a_character_is_truncated(count_rows):
    text = START + "Ann,7,café"
    with pytest.raises(DataError, match="within a character"):
        count_rows(text.encode()[:-1])
    assert count_rows(text.encode("cp1252")) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "rows"),
    [("Ann,7,", 3), ('Ann,7,"a\nb"', 3), ("Ann,7\nEve,8", 4), ("Total,11", 2), ("Source: our ward", 2), ("\x1a", 2)],
)
def test_a_complete_file_needs_no_final_line_break(count_rows, end, rows):
    assert [count_rows(encode(START + end)) for encode in ENCODERS] == [rows] * 3


def test_a_run_of_0_4_keeps_its_short_last_row(count_rows):
    with use_split_options(SplitOptions(overrides_test=True)):
        assert count_rows(f"{START}Ann,7".encode()) == 3
