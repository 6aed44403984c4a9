from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.core.keys import SEALED_BYTES, Signer, Unsealer, is_signed, seal
from quorate.proofs import keys


def test_a_key_is_private_and_signs_the_same_after_it_was_read(tmp_path):
    made = keys.create(tmp_path / "key")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    assert keys.load(tmp_path / "key").public == made.public
    assert is_signed(made.public, b"content", keys.load(tmp_path / "key").sign(b"content"))
    with pytest.raises(DataError, match="already exists"):
        keys.create(tmp_path / "key")


def test_signatures_of_others_and_of_changed_contents_are_invalid():
    one, other = Signer(bytes(32)), Signer(bytes(range(32)))
    assert is_signed(one.public, b"content", one.sign(b"content"))
    assert not is_signed(one.public, b"content", other.sign(b"content"))
    assert not is_signed(one.public, b"consent", one.sign(b"content"))
    assert not is_signed(b"\xff" * 32, b"content", one.sign(b"content"))
    assert not is_signed(b"short", b"content", one.sign(b"content"))


@pytest.mark.parametrize(("text", "says"), [("xyz", "is not a key"), ("00" * 31, "is not a key"), ("0" * 999, "more")])
def test_an_invalid_key_file_is_named(text, says, tmp_path):
    (tmp_path / "key").write_text(text)
    (tmp_path / "key").chmod(0o600)
    with pytest.raises(DataError, match=says):
        keys.load(tmp_path / "key")


def test_a_key_that_others_can_read_is_refused(tmp_path):
    keys.create(tmp_path / "key")
    (tmp_path / "key").chmod(0o644)
    with pytest.raises(DataError, match="chmod 600"):
        keys.load(tmp_path / "key")


@given(content=st.binary(max_size=200), label=st.binary(max_size=20))
def test_only_the_receiver_can_decrypt_and_only_with_the_same_label(content, label):
    receiver = Unsealer()
    sealed = seal(content, receiver.public, label)
    assert len(sealed) == len(content) + SEALED_BYTES
    assert Unsealer(receiver.private).open(sealed, label) == content
    for other, used_label, received in (
        (Unsealer(), label, sealed),
        (receiver, label + b"x", sealed),
        (receiver, label, sealed[:-1]),
        (receiver, label, sealed[:40] + bytes([sealed[40] ^ 1]) + sealed[41:]),
        (receiver, label, b""),
    ):
        with pytest.raises(DataError, match="encrypted to another key, or has been altered"):
            other.open(received, used_label)
