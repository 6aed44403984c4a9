"""The reconnection loop, with scripted connections in place of a network."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from quorate.core.errors import RunError
from quorate.core.settings import FederationSettings
from quorate.engines.grpc import reconnection
from quorate.engines.grpc.connection import ClientRejected, ServerUnreachable

DOWN = ServerUnreachable("down")
LOST_AFTER_WELCOME = ServerUnreachable("lost")
WRONG_CERTIFICATE = ServerUnreachable("CERTIFICATE_VERIFY_FAILED")


class ScriptedClient(reconnection.ReconnectingClient):
    """Fails with the given errors in turn, and then returns the address that it has reached."""

    def __init__(self, errors):
        super().__init__(SimpleNamespace(addresses=("a", "b"), federation="test"), FederationSettings(), print)
        self.errors = list(errors)
        self.welcomed = False

    async def _connect(self, address):
        if not self.errors:
            return address
        if self.errors[0] is LOST_AFTER_WELCOME:
            self.welcomed = True
            self._last_contact += 1
        raise self.errors.pop(0)

    def _was_welcomed(self):
        return self.welcomed


def connect(*errors, give_up=None):
    return asyncio.run(ScriptedClient(errors)._connect_with_retries(give_up))


@pytest.fixture(autouse=True)
def attempts(monkeypatch):
    """The attempt number of each back-off, which takes no time."""
    recorded = []

    async def record(attempt, first, longest):
        recorded.append(attempt)

    monkeypatch.setattr(reconnection, "back_off", record)
    return recorded


@pytest.mark.parametrize("error", [DOWN, TimeoutError(), asyncio.InvalidStateError()])
def test_the_next_address_is_tried_without_a_pause(attempts, error):
    assert connect(error) == "b"
    assert attempts == []


def test_contact_with_the_server_resets_the_back_off(attempts):
    connect(*[DOWN] * 4, LOST_AFTER_WELCOME, *[DOWN] * 3)
    assert attempts == [1, 2, 0, 1]


def test_giving_up_names_the_last_address_and_its_error():
    with pytest.raises(RunError, match=r"unreachable for \d+ seconds \(b: down\)"):
        connect(DOWN, DOWN, give_up=0)


def test_a_rejection_is_not_retried():
    with pytest.raises(ClientRejected):
        connect(ClientRejected("revoked"))


def test_a_wrong_certificate_is_fatal_only_at_all_addresses_before_any_welcome():
    with pytest.raises(RunError, match="certificate is not valid"):
        connect(WRONG_CERTIFICATE, WRONG_CERTIFICATE)
    assert connect(WRONG_CERTIFICATE, DOWN) == "a"
    assert connect(LOST_AFTER_WELCOME, *[WRONG_CERTIFICATE] * 3) == "a"
