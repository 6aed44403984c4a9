import unicodedata

import pytest

from quorate.core.errors import DataError, QuorateWarning, format_error, suggestion
from quorate.core.log import Problem, format_log_line, print_event
from quorate.core.terminal import escape_controls

HOSTILE, SHOWN = "a\x1b[2J\x9b\r\b\u202eb", r"a\x1b[2J\x9b\r\x08\u202eb"


@pytest.mark.integration
def test_exactly_the_controls_of_unicode_are_escaped():
    directions = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    for each in map(chr, range(0x10000)):
        controls = (
            unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp") or unicodedata.bidirectional(each) in directions
        )
        assert (escape_controls(each) != each) == (controls and each not in "\t\n"), ascii(each)


def test_an_event_of_a_log_is_one_line():
    line = format_log_line(Problem(f"{HOSTILE}\n2026-01-01 00:00:00 INFO    forged\nhint: ask"))
    assert line.endswith(rf"WARNING {SHOWN}\n2026-01-01 00:00:00 INFO    forged; hint: ask")


def test_errors_warnings_and_events_are_escaped(capsys):
    error = DataError(f"{HOSTILE}\nhint: forged", suggestion("zzz", ["x\ny"]))
    assert format_error(error) == f"error: {SHOWN}\n  hint: forged\nhint: known: `x\\ny`"
    assert (str(DataError(HOSTILE)), str(QuorateWarning(HOSTILE)), DataError(HOSTILE).problem) == (
        SHOWN,
        SHOWN,
        HOSTILE,
    )
    print_event(f"{HOSTILE}\nforged")
    assert capsys.readouterr().err == f"{SHOWN}\n  forged\n"
