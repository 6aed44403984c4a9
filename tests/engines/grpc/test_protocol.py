from __future__ import annotations

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.engines.grpc.protocol import COLUMNS, COMPARES, FROM_CLIENTS, FROM_SERVERS, Failed, ReplyHeader, trim_facts
from quorate.network.frames import HEADER_BYTES, MalformedMessage, frame, unframe

REPLY = ReplyHeader(
    id="0" * 32,
    round=3,
    what="train",
    numbers={"loss": float("nan"), "samples": 0.1},
    tensors=(),
    bytes=5,
    sha256="1" * 64,
    start=0,
)


def test_a_message_survives_framing():
    header, content = unframe(frame(REPLY, b"12345"), FROM_CLIENTS)
    assert bytes(content) == b"12345"
    assert isinstance(header, ReplyHeader)
    assert header.numbers["samples"] == 0.1
    assert header.numbers["loss"] != header.numbers["loss"]
    assert header.model_copy(update={"numbers": {}}) == REPLY.model_copy(update={"numbers": {}})


@given(data=st.binary(max_size=300))
def test_arbitrary_bytes_are_a_malformed_message(data):
    with pytest.raises(MalformedMessage):
        unframe(data, FROM_CLIENTS)


@given(place=st.integers(0, 200), byte=st.integers(0, 255))
def test_a_damaged_header_is_malformed_or_another_valid_one(place, byte):
    data = bytearray(frame(REPLY))
    data[place % len(data)] = byte
    try:
        header, _ = unframe(bytes(data), FROM_CLIENTS)
    except MalformedMessage:
        return
    assert isinstance(header, ReplyHeader)
    assert len(header.id) == 32


def test_a_message_of_an_unexpected_kind_is_refused():
    with pytest.raises(MalformedMessage, match="an unexpected message of kind 'failed'"):
        unframe(frame(Failed(id="0" * 32, why="")), FROM_SERVERS)


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"id": "../../../../etc/passwd"}, "id"),
        ({"sha256": "g" * 64}, "sha256"),
        ({"bytes": -1}, "bytes"),
        ({"bytes": 1 << 60}, "bytes"),
        ({"numbers": {"n": "much"}}, "numbers.n"),
        ({"numbers": {str(n): 1.0 for n in range(65)}}, "numbers"),
        (
            {"tensors": [{"name": "a", "ragged": False, "tensors": [["float32", [-1]]]}]},
            "tensors.0.tensors.0",
        ),
        ({"more": 1}, "more"),
    ],
)
def test_an_invalid_field_is_named(change, field):
    fields = json.loads(REPLY.model_copy(update={"numbers": {}}).model_dump_json()) | change
    text = b"offer   " + json.dumps(fields).encode()
    with pytest.raises(MalformedMessage, match=re.escape(f"an invalid message `offer`: `{field}`: ")):
        unframe(len(text).to_bytes(4, "little") + text, FROM_CLIENTS)


def test_a_header_that_is_declared_longer_than_the_message_is_refused():
    data = bytearray(frame(REPLY))
    data[:4] = (HEADER_BYTES + 1).to_bytes(4, "little")
    with pytest.raises(MalformedMessage, match="bytes that are not a message"):
        unframe(bytes(data), FROM_CLIENTS)


def test_trimming_hello_facts_keeps_the_required_ones():
    settings = {f"setting {number}": 1.0 for number in range(52)}
    files = {f"file {number}.py": 1.0 for number in range(8)}
    others = {"samples": 9.0, "identity": 1.0, "peer port": 0.0, COLUMNS: 1.0, COMPARES: 1.0}
    found = trim_facts(settings | files | others)
    assert len(found) == 64
    assert found.keys() >= settings.keys() | others.keys()
    assert trim_facts(others) == others
    many = {f"setting {number}": 1.0 for number in range(60)}
    assert trim_facts(many | others).keys() == many.keys() | others.keys() - {COMPARES}
