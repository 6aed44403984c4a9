"""The control port over real TLS on this machine."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorate.core.errors import RunError
from quorate.engines.grpc.control_plane import (
    ClientStatus,
    ControlHandlers,
    Status,
    control_server,
    from_json,
    status,
    stop,
    to_json,
)
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity

STATUS = Status(
    run="runs/a",
    state="running",
    round=3,
    rounds=9,
    seconds=4.5,
    eta=None,
    accuracy=0.5,
    clients=(ClientStatus(0, "one", "called", seen=0.5, rounds=3, bytes_up=7, bytes_down=8, violations=0),),
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("control") / "federation"
    provisioning.init(made, "ours")
    provisioning.invite(made, "one")
    return made


@pytest.fixture
def operator(folder):
    return ClientIdentity.load(folder / "operator.json", "operator")


def query(folder, call, handlers=None):
    """Return the result of `call(address)` in a thread, while a control server runs."""
    handlers = handlers or ControlHandlers(lambda: STATUS, lambda: None)

    async def run():
        async with control_server(ServerIdentity.load(folder), "127.0.0.1:0", handlers) as port:
            with ThreadPoolExecutor(1) as pool:
                return await asyncio.get_running_loop().run_in_executor(pool, call, f"127.0.0.1:{port}")

    return asyncio.run(run())


def test_an_operator_receives_the_status(folder, operator):
    assert query(folder, lambda address: status(operator, address)) == STATUS


def test_an_operator_can_stop_the_server(folder, operator):
    stopped = []
    query(
        folder, lambda address: stop(operator, address), ControlHandlers(lambda: STATUS, lambda: stopped.append(True))
    )
    assert stopped == [True]


@pytest.mark.parametrize("name", ["client", "other_federation", "nobody"])
def test_other_certificates_are_rejected_before_the_request(folder, operator, tmp_path, name):
    if name == "client":
        other = ClientIdentity.load(folder / "invitations" / "one.json")
    else:
        provisioning.init(tmp_path / "federation", "theirs")
        other = ClientIdentity.load(tmp_path / "federation" / "operator.json", "operator")
    keys = {"key": None, "cert": None} if name == "nobody" else {"key": other.key, "cert": other.cert}
    called = []
    with pytest.raises(
        RunError, match=r"can't reach the server of federation `ours` .*the server may not trust this certificate"
    ):
        query(
            folder,
            lambda address: status(dataclasses.replace(operator, **keys), address),
            ControlHandlers(lambda: called.append(True) or STATUS, lambda: called.append(True)),
        )
    assert called == []


def test_an_operator_with_a_replaced_bundle_is_rejected_by_name(folder, operator, tmp_path):
    copy = tmp_path / "federation"
    shutil.copytree(folder, copy)
    provisioning.renew(copy)
    with pytest.raises(AccessDenied, match=r"the server rejects operator `operator`: .*, or has been replaced"):
        query(copy, lambda address: status(operator, address))


def test_a_server_of_another_federation_is_not_trusted(folder, operator, tmp_path):
    provisioning.init(tmp_path / "federation", "theirs")
    with pytest.raises(RunError, match="its certificate does not belong to this federation"):
        query(tmp_path / "federation", lambda address: status(operator, address))


def test_a_port_without_a_server_is_named(operator):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with pytest.raises(
        RunError, match=f"{address} \\(connection refused: no server listens there\\)\nhint: is it running"
    ):
        status(operator, address)


def test_a_port_that_is_taken_is_named(folder):
    async def run(address):
        async with control_server(ServerIdentity.load(folder), address, ControlHandlers(lambda: STATUS, lambda: None)):
            pass

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(RunError, match=f"can't listen for operators at {address}"):
            asyncio.run(run(address))


def test_an_invalid_status_is_refused():
    for text in (b"", b"{}", b"\xff", b'{"run": 1}'):
        with pytest.raises(RunError, match="is not a valid status"):
            from_json(text)


def test_the_json_of_a_status_keeps_its_keys():
    client = json.loads(to_json(STATUS))["clients"][0]
    assert list(client) == [
        "number",
        "name",
        "state",
        "seen",
        "rounds",
        "bytes_up",
        "bytes_down",
        "offences",
        "problem",
        "samples",
        "bytes_from_peers",
        "days_left",
        "training",
    ]
    assert from_json(to_json(STATUS)) == STATUS
