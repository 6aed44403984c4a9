"""The enrolment port, as a volunteer's connection and as a careless client see it."""

from __future__ import annotations

import http.client
import io
import socket
import ssl
from contextlib import contextmanager

import pytest
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from quorate.core.errors import RunError
from quorate.network.http_app import read_body
from quorate.network.identity import provisioning, x509
from quorate.volunteers import enrolment_client, https_server, messages
from quorate.volunteers.address import JoinAddress, authority_code
from quorate.volunteers.enrolment import TooMany
from quorate.volunteers.enrolment_client import EnrolmentClient
from tests.commands import until

OTHER = x509.authority("other", 1).certificate


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("identities") / "federation"
    provisioning.init(folder, "ours")
    return folder


@contextmanager
def port(identities, *routes, ca=None):
    """Serve routes on loopback, besides the authority's certificate; yield what a volunteer types."""
    own = (identities / "ca.pem").read_bytes()
    authority = Route("/ca.pem", lambda request: Response(ca or own))
    files = identities / "server.pem", identities / "server.key"
    with https_server.listening("127.0.0.1", 0, *files, [authority, *routes]) as number:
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
    def post(request):
        raise TooMany(f"no place for {request.client.host}", "try again\x1b[2J later")

    with port(identities, Route("/enrol", post, methods=["POST"])) as address:
        with pytest.raises(RunError, match=r"the server refuses: no place for 127\.0\.0\.1") as error:
            EnrolmentClient(address).post("/enrol", messages.Enrolment(requests=["x"]), messages.Enrolled)
        assert error.value.hint == "try again [2J later"
        with pytest.raises(RunError, match="there is no /nothing"):
            EnrolmentClient(address).get("/nothing", messages.Offer)


@pytest.mark.integration
def test_a_file_is_sent_from_the_byte_that_is_missing(identities, tmp_path, monkeypatch):
    content = bytes(range(256)) * 1000
    (tmp_path / "file").write_bytes(content)
    monkeypatch.setattr(enrolment_client.time, "sleep", lambda seconds: None)
    target, seen = io.BytesIO(), []
    target.write(content[:1000])

    def get(request):
        seen.append((request.path_params["name"], request.headers["Range"]))
        if len(seen) == 1:  # the connection ends after 500 bytes
            return Response(content[1000:1500], 206, {"Content-Length": str(len(content) - 1000)})
        return FileResponse(tmp_path / "file")

    with port(identities, Route("/data/{name}", get)) as address:
        EnrolmentClient(address).read_file("a b", 1000, target, lambda there: None)
    assert target.getvalue() == content
    assert seen == [("a b", "bytes=1000-"), ("a b", "bytes=1500-")]


def test_strangers_do_not_learn_the_cause_of_a_failure(identities):
    with (
        port(identities, Route("/offer.json", lambda request: {}["secret"])) as address,
        pytest.raises(RunError) as error,
    ):
        EnrolmentClient(address).get("/offer.json", messages.Offer)
    assert error.value.problem == "the server refuses: the server has failed"


def test_a_port_on_all_networks_takes_ipv4_too(identities):
    files = identities / "server.pem", identities / "server.key"
    own = (identities / "ca.pem").read_bytes()
    routes = [Route("/ca.pem", lambda request: Response(own))]
    with https_server.listening("::", 0, *files, routes) as number:
        assert EnrolmentClient(JoinAddress("127.0.0.1", number, authority_code(own))).authority == own


@pytest.mark.integration
def test_large_and_slow_requests_are_ended(identities, monkeypatch):
    monkeypatch.setattr(https_server, "_REQUEST_SECONDS", 0.3)
    unknown = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unknown.check_hostname, unknown.verify_mode = False, ssl.CERT_NONE

    async def enrol(request):
        return Response(await read_body(request, messages.MAX_REQUEST))

    with port(identities, Route("/enrol", enrol, methods=["POST"])) as address:
        place = address.host, address.port
        connection = http.client.HTTPSConnection(*place, context=unknown, timeout=20)
        connection.putrequest("POST", "/enrol")
        connection.putheader("Content-Length", str(10**8))
        connection.endheaders()
        assert connection.getresponse().status == 413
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
