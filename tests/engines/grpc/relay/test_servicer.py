"""Which refusals of the relay server are final."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from quorate.engines.grpc.protocol import Refusal
from quorate.engines.grpc.relay.servicer import RelayServicer
from quorate.network.frames import unframe
from quorate.network.identity import client_registry, provisioning
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from tests.engines.federation_lab import run


@pytest.mark.parametrize(("accident", "is_final"), [("damaged", False), ("missing", False), ("revoked", True)])
def test_a_client_may_retry_if_the_registry_is_unreadable(tmp_path, accident, is_final):
    folder = tmp_path / "net"
    provisioning.init(folder, hosts=["127.0.0.1"])
    client = ClientIdentity.load(provisioning.invite(folder, "north").bundle)
    log = []
    servicer = RelayServicer(None, ServerIdentity.load(folder), SimpleNamespace(log=log.append))
    if accident == "damaged":
        (folder / client_registry.FILE).write_text("{}")
    elif accident == "missing":
        (folder / client_registry.FILE).unlink()
    else:
        provisioning.revoke(folder, "north")
    context = SimpleNamespace(auth_context=lambda: {"x509_pem_cert": [client.cert]}, write=AsyncMock())
    run(lambda: servicer.serve(None, context))
    refusal, _ = unframe(context.write.call_args.args[0], (Refusal,))
    assert refusal.final == is_final
    assert str(folder) not in refusal.why
    assert len(log) == 1
