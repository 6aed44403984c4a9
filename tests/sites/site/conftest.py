"""Fixtures for a site with a scripted server."""

from __future__ import annotations

import pytest

from quorate.network.identity import provisioning
from quorate.sites.site import work
from tests.sites.site.ward_site import Ward


@pytest.fixture(scope="module")
def bundle(tmp_path_factory):
    folder = tmp_path_factory.mktemp("federation") / "net"
    provisioning.init(folder, hosts=["127.0.0.1"])
    provisioning.invite(folder, "north")
    return folder / "invitations" / "north.json"


@pytest.fixture
def ward(tmp_path, bundle, monkeypatch):
    monkeypatch.setattr(work, "write_report", lambda place, id: None)
    return Ward(tmp_path, bundle, monkeypatch)
