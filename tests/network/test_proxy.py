from __future__ import annotations

import asyncio

import pytest

from quorate.core.errors import RecipeError
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines.grpc import renewal
from quorate.engines.grpc.client import FederationClient
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.connection import describe_connection_error
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.questions import Answer, Question, ask
from quorate.engines.grpc.relay.client import RelayClient
from quorate.network import proxy
from quorate.network.channels import channel_options
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from tests.engines.grpc.connect_proxy import connect_proxy

SETTINGS = FederationSettings(reconnect=0.01, reconnect_most=0.02)
SETTLED = Answer(state="settled", why="these words are encrypted")


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    """No variable of a proxy is set, and those that a test sets are removed."""
    for name in (proxy.VARIABLE, "no_grpc_proxy", "no_proxy", *proxy._USUAL):
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


@pytest.fixture
def folder(tmp_path):
    provisioning.init(tmp_path / "federation", "ours")
    provisioning.invite(tmp_path / "federation", "north")
    return tmp_path / "federation"


def through(folder, used, status=200, credentials="", act=None):
    """Do something as a client of a server behind a proxy; return the proxy and the result.

    Args:
        used: the client's setting, with `{}` for the proxy's port; None: it has none.
        act: is called with the client's identity; None: it asks a question.
    """

    async def serve(_, context):
        pass

    async def run():
        async with (
            connect_proxy(status, credentials) as running,
            listening(serve, 1, ServerIdentity.load(folder), SETTINGS, "127.0.0.1:0", lambda *_: SETTLED) as port,
        ):
            proxy.use_proxy(used and used.format(running.port))
            client = ClientIdentity.load(folder / "invitations" / "north.json")
            client.addresses = (f"localhost:{port}",)
            result = await (ask(client, Question(own=()), SETTINGS) if act is None else act(client))
            assert set(running.asked) <= {f"CONNECT localhost:{port}"}
            return running, result

    return asyncio.run(run())


def test_a_client_connects_through_a_proxy_only_if_it_says_so(folder, monkeypatch):
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    running, result = through(folder, None)
    assert (running.asked, result) == ([], SETTLED)
    running, result = through(folder, "http://127.0.0.1:{}")
    assert (len(running.asked), result) == (1, SETTLED)
    assert b"encrypted" not in running.passed
    assert len(running.passed) > 1000


def test_the_usual_variables_are_read_on_request(folder, monkeypatch):
    with pytest.raises(RecipeError, match="none of the variables grpc_proxy, https_proxy, http_proxy is set"):
        proxy.use_proxy("environment")

    async def act(client):
        return await ask(client, Question(own=()), SETTINGS)

    async def run(client):
        async with connect_proxy() as other:
            monkeypatch.setenv("https_proxy", f"127.0.0.1:{other.port}")
            proxy.use_proxy("environment")
            first = await act(client)
            monkeypatch.setenv("no_proxy", "localhost")
            return first, await act(client), len(other.asked)

    assert through(folder, None, act=run)[1] == (SETTLED, SETTLED, 1)


def test_a_proxy_gets_user_and_password(folder):
    running, result = through(folder, "http://me:a%40b%3A@127.0.0.1:{}", credentials="me:a@b:")
    assert (len(running.asked), result) == (1, SETTLED)


@pytest.mark.parametrize(
    ("status", "credentials", "how"),
    [
        (403, "", "status 403: its operator has to allow CONNECT to the server's port"),
        (200, "me:secret", "status 407: it requires a user and a password: set QUORATE_PROXY, or a command's --proxy"),
        (502, "", "status 502: ask its operator for the reason"),
    ],
)
@pytest.mark.parametrize("relayed", [False, True])
def test_a_refusal_is_logged_with_its_status_and_what_to_do(folder, tmp_path, status, credentials, how, relayed):
    log = []

    async def act(client):
        runtime = ClientRuntime(lambda *_: None, lambda kind: {}, ReleaseRules(), {})
        connection = (
            RelayClient(client, ReleaseRules(), {}, lambda participation: None, SETTINGS, log.append)
            if relayed
            else FederationClient(client, runtime, tmp_path, SETTINGS, log.append)
        )
        running = asyncio.create_task(connection.run())
        async with asyncio.timeout(30):
            while not log:
                await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.wait([running])

    through(folder, "http://127.0.0.1:{}", status, credentials, act)
    assert f"the HTTP proxy has refused the connection with {how}" in log[0]


def test_certificates_are_renewed_through_the_proxy(folder):
    async def act(client):
        before = client.cert
        assert await renewal._renew(client, SETTINGS) == ""
        return client.cert != before

    running, renewed = through(folder, "http://127.0.0.1:{}", act=act)
    assert (len(running.asked), renewed) == (1, True)


@pytest.mark.parametrize(
    "wrong",
    ["https://proxy:3128", "http://proxy", "http://proxy:x", "socks5://p:1", "http://me:secret@proxy", "http://p:1/x"],
)
def test_an_address_that_grpc_would_ignore_is_refused_without_its_password(wrong):
    with pytest.raises(RecipeError, match="is not the address of an HTTP proxy, with its port") as refused:
        proxy.use_proxy(wrong)
    assert "secret" not in str(refused.value)
    assert "QUORATE_PROXY" in str(refused.value)  # a script has no --proxy


def test_clients_connect_to_each_other_without_the_proxy():
    proxy.use_proxy("proxy.example:3128")
    assert dict(channel_options(SETTINGS))["grpc.http_proxy"] == "http://proxy.example:3128"
    assert dict(channel_options(SETTINGS, direct=True))["grpc.enable_http_proxy"] == 0
    assert describe_connection_error(OSError("another reason")) == "another reason"
