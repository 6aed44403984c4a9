"""The enrolment port, as a volunteer's connection and as a careless client see it."""

from __future__ import annotations

import http.client
import io
import socket
import ssl
from contextlib import contextmanager

import pytest

from quorate.core.errors import RunError
from quorate.network.identity import provisioning, x509
from quorate.volunteers import enrolment_client, https_server, messages
from quorate.volunteers.address import JoinAddress, authority_code
from quorate.volunteers.enrolment import TooMany
from quorate.volunteers.enrolment_client import EnrolmentClient
from quorate.volunteers.https_server import Answer, Routes
from tests.commands import until

OTHER = x509.authority("other", 1).certificate


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("identities") / "federation"
    provisioning.init(folder, "ours")
    return folder


@contextmanager
def port(identities, get=lambda path: None, post=lambda path, address, body: None, ca=None):
    """Serve routes on loopback, besides the authority's certificate; yield what a volunteer types."""
    own = (identities / "ca.pem").read_bytes()

    def answer(path):
        return Answer("text/plain", own if ca is None else ca) if path == "/ca.pem" else get(path)

    files = identities / "server.pem", identities / "server.key"
    with https_server.listening("127.0.0.1", 0, *files, Routes(answer, post)) as number:
        yield JoinAddress("127.0.0.1", number, authority_code(own))


@pytest.mark.integration
def test_a_volunteer_trusts_the_authority_of_its_code_only(identities):
    own = (identities / "ca.pem").read_bytes()
    with port(identities) as address:
        assert EnrolmentClient(address).authority == own
        with pytest.raises(RunError, match="does not match this code"):
            EnrolmentClient(address._replace(code=authority_code(OTHER)))
    with port(identities, ca=OTHER) as address, pytest.raises(RunError, match="does not match this code"):
        EnrolmentClient(address)
    with port(identities, ca=own + OTHER) as address:
        assert EnrolmentClient(address).authority == own  # and not another one behind it


@pytest.mark.integration
def test_refusals_reach_the_volunteer_with_their_hint(identities):
    def post(path, address, body):
        raise TooMany(f"no place for {address}", "try again\x1b[2J later")

    with port(identities, post=post) as address:
        with pytest.raises(RunError, match=r"the server refuses: no place for 127\.0\.0\.1") as error:
            EnrolmentClient(address).post("/enrol", messages.Enrolment(requests=["x"]), messages.Enrolled)
        assert error.value.hint == "try again [2J later"
        with pytest.raises(RunError, match="there is nothing at this path"):
            EnrolmentClient(address).get("/nothing", messages.Offer)


@pytest.mark.integration
def test_a_file_is_sent_from_the_byte_that_is_missing(identities, tmp_path, monkeypatch):
    content = bytes(range(256)) * 1000
    (tmp_path / "file").write_bytes(content)
    monkeypatch.setattr(enrolment_client.time, "sleep", lambda seconds: None)
    target, seen = io.BytesIO(), []
    target.write(content[:1000])

    def get(path):
        seen.append(path)
        if len(seen) == 1:
            raise ConnectionError("cut")
        return Answer("application/octet-stream", tmp_path / "file")

    with port(identities, get=get) as address:
        EnrolmentClient(address).read_file("a b", 1000, target, lambda there: None)
    assert target.getvalue() == content
    assert seen == ["/data/a%20b"] * 2


def test_a_port_on_all_networks_takes_ipv4_too(identities):
    files = identities / "server.pem", identities / "server.key"
    own = (identities / "ca.pem").read_bytes()
    routes = Routes(lambda path: Answer("text/plain", own), lambda path, address, body: None)
    with https_server.listening("::", 0, *files, routes) as number:
        assert EnrolmentClient(JoinAddress("127.0.0.1", number, authority_code(own))).authority == own


@pytest.mark.integration
def test_large_and_slow_requests_are_ended(identities, monkeypatch):
    monkeypatch.setattr(https_server, "_REQUEST_SECONDS", 0.3)
    unknown = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unknown.check_hostname, unknown.verify_mode = False, ssl.CERT_NONE
    with port(identities) as address:
        place = address.host, address.port
        connection = http.client.HTTPSConnection(*place, context=unknown, timeout=20)
        connection.putrequest("POST", "/enrol")
        connection.putheader("Content-Length", str(10**8))
        connection.endheaders()
        assert connection.getresponse().status == 400
        connection.close()
        with socket.create_connection(place, timeout=20) as silent:
            assert silent.recv(1) == b""  # no handshake
        with unknown.wrap_socket(socket.create_connection(place, timeout=20)) as slow:
            until(lambda: ended(slow), 20)


def ended(connection):
    """Send one more byte of a request; return whether the other side has ended the connection."""
    connection.settimeout(0.05)
    try:
        connection.sendall(b"G")
        return connection.recv(1) == b""
    except TimeoutError:
        return False
    except OSError:
        return True


def test_an_address_has_a_limited_number_of_connections(identities, monkeypatch):
    monkeypatch.setattr(https_server, "_PER_ADDRESS", 1)
    with (
        port(identities) as address,
        socket.create_connection(address[:2], timeout=20),
        socket.create_connection(address[:2], timeout=20) as second,
    ):
        assert second.recv(1) == b""


def test_an_unfinished_handshake_does_not_delay_others(identities, monkeypatch):
    monkeypatch.setattr(https_server, "_REQUEST_SECONDS", 3600.0)
    with port(identities) as address, socket.create_connection(address[:2], timeout=20):
        assert EnrolmentClient(address).authority == (identities / "ca.pem").read_bytes()
