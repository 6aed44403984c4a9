from datetime import datetime

import pytest

from quorate.core.hours import Hours


def at(hour, minute=0):
    return datetime(2026, 3, 1, hour, minute)


def test_hours_may_pass_midnight():
    night = Hours.read("20:00-06:30")
    assert str(night) == "20:00 to 06:30"
    assert [night.until_start(at(*time)) for time in ((19, 59), (20,), (0,), (6, 29), (6, 30))] == [60, 0, 0, 0, 48600]
    assert [night.until_end(at(*time)) for time in ((20,), (6, 29), (6, 30))] == [37800, 60, 86400]
    day = Hours.read("8 - 24")
    assert [day.until_start(at(*time)) for time in ((7,), (8,), (23, 59), (0,))] == [3600, 0, 0, 28800]


@pytest.mark.parametrize("text", ["", "8", "8-8", "0-24", "25-3", "8:60-9", "20.00-06.00", "8-9-10"])
def test_malformed_hours_are_refused(text):
    with pytest.raises(ValueError, match="two times of day, such as 20:00-06:00; got"):
        Hours.read(text)
