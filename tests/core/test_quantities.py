from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.quantities import bytes_per_second, operations_per_second, parse_size, seconds


@pytest.mark.parametrize(
    ("read", "text", "value"),
    [
        (seconds, "3 µs", 3e-6),
        (seconds, "3 \u03bcs", 3e-6),
        (seconds, "1,5 ms", 1.5e-3),
        (seconds, "1 day", 86400.0),
        (seconds, "2 Minutes", 120.0),
        (seconds, "0,125 s", 0.125),
        (bytes_per_second, "10 MBit/s", 1.25e6),
        (bytes_per_second, "10 Mb/s", 1.25e6),
        (bytes_per_second, "10 MB/s", 1e7),
        (bytes_per_second, "1 MiB/s", 2.0**20),
        (bytes_per_second, "1 gbps", 1.25e8),
        (parse_size, "2 GiB", 2.0**31),
        (parse_size, "2 tb", 2e12),
        (operations_per_second, "5 GFLOP/s", 5e9),
    ],
)
def test_quantities_are_read_in_common_notations(read, text, value):
    assert read(text) == pytest.approx(value, rel=1e-15)


@given(st.floats(1e-6, 1e6), st.sampled_from(["us", "ms", "s", "min", "h"]))
def test_a_decimal_comma_is_a_decimal_point(number, unit):
    text = f"{number:.5f} {unit}"
    assert seconds(text.replace(".", ",")) == seconds(text)


@pytest.mark.parametrize(
    ("read", "text", "message"),
    [
        (seconds, "1,000 ms", "write 1000 ms or 1.000 ms"),
        (seconds, "5 parsecs", "one of the units s, ms, us"),
        (seconds, "ms", "one of the units"),
        (seconds, "1.2.3 s", "one of the units"),
        (bytes_per_second, "10 mb/s", "one of the units"),  # megabits or megabytes
    ],
)
def test_ambiguous_quantities_are_refused(read, text, message):
    with pytest.raises(ValueError, match=message):
        read(text)
