from __future__ import annotations

import datetime

import pytest

from quorate.network.identity import provisioning, x509
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.identity.expiry import Reminders
from quorate.runs.federation.reminders import _due_reminders


@pytest.fixture
def server(tmp_path):
    """A server whose certificate is valid for 300 days, and those of its clients for 100."""
    provisioning.init(tmp_path / "federation", "ours", days=300)
    for name in ("north", "south"):
        provisioning.invite(tmp_path / "federation", name, days=100)
    provisioning.revoke(tmp_path / "federation", "south")
    return ServerIdentity.load(tmp_path / "federation")


def said(server, monkeypatch, days, invited=True):
    """Return what is said after so many days."""
    start, reminders, lines = x509.now(), Reminders(), []
    for each in days:
        monkeypatch.setattr(x509, "now", lambda each=each: start + datetime.timedelta(days=each))
        lines.append(list(_due_reminders(server, reminders, invited)))
    return lines


def test_the_operator_is_reminded_of_the_server_s_own_certificate(server, monkeypatch):
    nothing, first, again, second = said(server, monkeypatch, (0, 271, 272, 294), invited=False)
    assert (nothing, again) == ([], [])
    assert "this server's certificate expires on" in first[0]
    assert first[0].endswith(f"in 29 days: type `quorate federation renew {server.folder}`; then restart it")
    assert "in 6 days" in second[0]


def test_a_client_that_has_not_renewed_its_certificate_itself_is_named_when_it_has_expired(server, monkeypatch):
    *before, after = said(server, monkeypatch, (0, 71, 94, 101))
    assert before == [[]] * 3
    assert len(after) == 1
    assert "the certificate of client `north` expired on" in after[0]
    assert after[0].endswith(f": type `quorate federation invite {server.folder} north --renew`")


def test_without_the_authority_s_key_the_operator_is_reminded_30_and_7_days_before(server, monkeypatch):
    (server.folder / "ca.key").unlink()
    nothing, first, again, second, last = said(server, monkeypatch, (0, 71, 72, 94, 101))
    assert (nothing, again) == ([], [])
    how = f"on the machine that has `ca.key`, type `quorate federation invite {server.folder} north --renew`"
    assert first == [first[0]]
    assert f"in 29 days: {how}, and copy `federation.json` to this server" in first[0]
    assert "in 6 days" in second[0]
    assert "expired on" in last[0]
