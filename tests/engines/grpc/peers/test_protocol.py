from __future__ import annotations

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.engines.grpc import protocol
from quorate.engines.grpc.peers.protocol import (
    FROM_CLIENTS,
    FROM_SERVERS,
    Downloaded,
    Peer,
    Peers,
    PortCredentials,
)
from quorate.network.frames import HEADER_BYTES, MalformedMessage, frame, unframe

CREDENTIALS = PortCredentials(authority="a" * 700, certificate="c" * 700, signature="0f" * 72)


def peer(number: int, chunks: tuple[int, ...]) -> Peer:
    return Peer(number=number, host="2001:db8::7", port=50000, credentials=CREDENTIALS, chunks=chunks)


@given(chunks=st.lists(st.integers(0, 1 << 17), max_size=50), wrong=st.lists(st.integers(0, 999), max_size=5))
def test_messages_survive_framing(chunks, wrong):
    for header in (
        Downloaded(id="0" * 32, chunks=tuple(chunks), wrong=tuple(wrong)),
        Peers(id="0" * 32, peers=tuple(peer(number, tuple(chunks)) for number in wrong)),
    ):
        assert unframe(frame(header), (*FROM_CLIENTS, *FROM_SERVERS)) == (header, b"")


def test_kinds_are_unlike_those_of_all_other_messages():
    kinds = [each.kind for each in (*protocol.FROM_CLIENTS, *protocol.FROM_SERVERS, *FROM_CLIENTS, *FROM_SERVERS)]
    assert len(set(kinds)) == len(kinds)
    assert max(map(len, kinds)) <= 8


def test_the_largest_list_of_a_request_fits_into_a_message():
    chunks = tuple(range(HEADER_BYTES // 67))  # as many as a request's header can name
    shares = [chunks[start::32] for start in range(32)]
    peers = tuple(peer(number, tuple(sorted(shares[number] + shares[number - 1]))) for number in range(32))
    header = Peers(id="0" * 32, peers=peers)
    assert unframe(frame(header), FROM_SERVERS)[0] == header


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"host": "example.org"}, "peers.0.host"),
        ({"port": 22}, "peers.0.port"),
        ({"port": 65536}, "peers.0.port"),
        ({"chunks": [-1]}, "peers.0.chunks.0"),
        ({"number": "one"}, "peers.0.number"),
        ({"more": 1}, "peers.0.more"),
    ],
)
def test_an_invalid_field_is_named(change, field):
    fields = json.loads(peer(1, (2,)).model_dump_json()) | change
    text = b"peers   " + json.dumps({"id": "0" * 32, "peers": [fields]}).encode()
    with pytest.raises(MalformedMessage, match=re.escape(f"an invalid message `peers`: `{field}`: ")):
        unframe(len(text).to_bytes(4, "little") + text, FROM_SERVERS)
