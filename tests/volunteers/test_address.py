from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.network.identity import x509
from quorate.volunteers import address

DIGITS = st.text("0123456789abcdef", min_size=32, max_size=64)


@pytest.mark.integration
@given(host=st.sampled_from(["train.example.org", "192.0.2.1", "2001:db8::1"]), port=st.integers(1, 65535), code=DIGITS)
def test_what_is_printed_is_read_again_also_as_the_address_of_the_page(host, port, code):
    written = address.JoinAddress(host, port, code)
    assert address.parse(str(written)) == address.parse(f" https://{written}\n") == written


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("train.example.org:9094", "has no code after the address"),
        ("train.example.org:9094/", "has no code after the address"),
        ("train.example.org:9094/7d1f0c", "has 6 characters, but needs 32 hexadecimal digits"),
        ("train.example.org:9094/" + "x" * 32, "needs 32 hexadecimal digits"),
        ("train.example.org/" + "0" * 32, "is not an address of the form HOST:PORT"),
    ],
)
def test_mistakes_are_explained(text, message):
    with pytest.raises(RecipeError, match=message):
        address.parse(text)


def test_the_code_has_128_bits_of_the_fingerprint():
    authority = x509.authority("ca", 1).certificate
    assert x509.fingerprint(authority).startswith(address.authority_code(authority))
    assert len(address.authority_code(authority)) == 128 // 4
