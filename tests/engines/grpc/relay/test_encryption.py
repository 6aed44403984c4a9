from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core.errors import DataError, RunError
from quorate.engines.grpc.relay.encryption import KeyAgreement
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity

RUN = "0" * 32


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """The folder of a federation with three clients."""
    folder = tmp_path_factory.mktemp("identities") / "federation"
    provisioning.init(folder)
    for name in "abc":
        provisioning.invite(folder, name)
    return folder


@pytest.fixture(scope="module")
def clients(federation):
    return [ClientIdentity.load(federation / "invitations" / f"{name}.json") for name in "abc"]


def agreed(clients):
    """Return the encryption of each client with each other one."""
    keys = [KeyAgreement(client, RUN) for client in clients]
    public = [key.public for key in keys]
    return [key.ciphers(public)[0] for key in keys]


def test_the_other_client_alone_can_read_a_message(clients):
    a, b, c = agreed(clients)
    message = a[1].encrypt(b"parameters", b"label")
    assert b"parameters" not in message
    with pytest.raises(DataError):
        c[0].decrypt(message, b"label")
    assert b[0].decrypt(message, b"label") == b"parameters"


@pytest.mark.parametrize("change", ["content", "label", "repeated", "left out", "returned"])
def test_a_changed_or_repeated_message_is_refused(clients, change):
    a, b, _ = agreed(clients)
    first, second = a[1].encrypt(b"one", b"1"), a[1].encrypt(b"two", b"2")
    if change == "returned":
        with pytest.raises(DataError, match="it was modified, repeated or dropped in transit"):
            a[1].decrypt(first, b"1")
        return
    if change != "left out":
        given = {"content": (first[:-1] + bytes([first[-1] ^ 1]), b"1"), "label": (first, b"2")}.get(
            change, (first, b"1")
        )
        if change == "repeated":
            assert b[0].decrypt(*given) == b"one"
    else:
        given = second, b"2"
    with pytest.raises(DataError, match="it was modified, repeated or dropped in transit"):
        b[0].decrypt(*given)


def impostor(clients, federation):
    """Return the identity that a server could take for client 1: its own certificate."""
    server = {"key": (federation / "server.key").read_bytes(), "cert": (federation / "server.pem").read_bytes()}
    return replace(clients[1], **server)


def test_keys_that_the_server_has_exchanged_are_refused(clients, federation, tmp_path):
    own = KeyAgreement(clients[0], RUN)
    provisioning.init(tmp_path / "other")
    provisioning.invite(tmp_path / "other", "b")
    stranger = ClientIdentity.load(tmp_path / "other" / "invitations" / "b.json")
    genuine = KeyAgreement(clients[1], RUN).public
    forged = {
        "its certificate is not a client certificate": KeyAgreement(impostor(clients, federation), RUN).public,
        "its certificate was not issued by this federation": KeyAgreement(replace(stranger, number=1), RUN).public,
        "its signature is not valid": genuine.model_copy(update={"key": "1" * 64}),
        "its signature is not": KeyAgreement(clients[1], "1" * 32).public,
        "its signature is": KeyAgreement(clients[2], RUN).public,
    }
    for problem, key in forged.items():
        with pytest.raises(RunError, match=f"the key that the server distributes for client 1 is not valid: {problem}"):
            own.ciphers([own.public, key])
    with pytest.raises(RunError, match="another key than this client's own"):
        own.ciphers([genuine, genuine])
    with pytest.raises(RunError, match="keys of one client for two"):
        own.ciphers([own.public, KeyAgreement(replace(clients[0], number=1), RUN).public])
    assert own.ciphers([own.public, genuine, None])[1] == ["a", "b"]
