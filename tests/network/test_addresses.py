from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.network.addresses import format_address, parse_address

hosts = st.one_of(
    st.from_regex(r"[a-z]([a-z0-9-]{0,8}[a-z0-9])?(\.[a-z]{1,5})?", fullmatch=True),
    st.ip_addresses().map(str),
)


@pytest.mark.integration
@given(host=hosts, port=st.integers(1, 65535))
def test_an_address_is_read_as_it_is_written(host, port):
    assert parse_address(format_address(host, port)) == (host, port)
    assert parse_address(host, port) == (host, port)


@pytest.mark.parametrize(
    "address",
    [
        "",
        "host",
        "host:",
        ":9092",
        "host:-1",
        "host:0",
        "host:65536",
        "host:٣",
        "a b:1",
        "http://a:1",
        "[::1]",
        "[a]b:1",
    ],
)
def test_an_invalid_address_is_refused(address):
    with pytest.raises(RecipeError, match=r"hint: fl\.example\.org:9092"):
        parse_address(address)
