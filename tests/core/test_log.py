import re

from quorate.core.log import Problem, format_log_line


def test_lines_have_time_and_level():
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d INFO    connected", format_log_line("connected"))
    assert re.fullmatch(
        r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d WARNING client 3 failed", format_log_line(Problem("client 3 failed"))
    )
