from __future__ import annotations

import asyncio
from ipaddress import ip_address

import pytest

from quorate.engines.grpc.peers.addresses import local_addresses, may_connect, remote_address


@pytest.mark.parametrize(
    ("peer", "address"),
    [
        ("ipv4:192.0.2.7:50000", "192.0.2.7"),
        ("ipv6:%5B2001:db8::7%5D:50000", "2001:db8::7"),
        ("ipv6:[::ffff:192.0.2.7]:50000", "192.0.2.7"),
        ("unix:/tmp/socket", None),
        ("ipv4:", None),
        ("", None),
    ],
)
def test_the_address_of_a_stream_is_read(peer, address):
    assert remote_address(peer) == (None if address is None else ip_address(address))


@pytest.mark.parametrize(
    ("own", "other", "allowed"),
    [
        ("192.0.2.1", "192.0.2.7", True),
        ("192.0.2.1", "2001:db8::7", True),
        ("127.0.0.1", "127.0.0.1", True),
        ("::1", "::1", True),
        ("192.0.2.1", "127.0.0.1", False),
        ("192.0.2.1", "::1", False),
        ("192.0.2.1", "fe80::7", False),
        ("127.0.0.1", "224.0.0.1", False),
        ("127.0.0.1", "0.0.0.0", False),
    ],
)
def test_peer_address_must_be_in_a_permitted_network_scope(own, other, allowed):
    assert may_connect(ip_address(own), ip_address(other)) is allowed


def test_a_client_listens_where_it_reaches_the_server():
    assert asyncio.run(local_addresses("127.0.0.1:9092")) == (ip_address("127.0.0.1"),)
