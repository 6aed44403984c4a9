from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from quorate.core.errors import DataError
from quorate.loops.federation.member.invitation import read_invitation
from quorate.network.identity import provisioning
from quorate.network.identity.shared_secrets import create_secret


@pytest.fixture(params=[True, False], ids=["secret", "own"])
def path(request, tmp_path):
    provisioning.init(tmp_path / "net", "test", ["127.0.0.1"])
    if request.param:
        return create_secret(tmp_path / "net", "fleet", tmp_path / "secret", 2, 1)
    provisioning.invite(tmp_path / "net", "anna", tmp_path / "own")
    return tmp_path / "own"


@pytest.mark.parametrize("mode", [0o640, 0o440])
def test_a_file_is_read_as_kubernetes_mounts_it(path, mode):
    path.chmod(mode)
    link = path.with_name("mounted")
    link.symlink_to(path)
    assert read_invitation(link).is_shared == (path.name == "secret")


def test_a_file_that_all_users_can_read_is_refused_unless_it_is_mounted_read_only(path, monkeypatch):
    path.chmod(0o644)
    with pytest.raises(DataError, match="chmod 600"):
        read_invitation(path)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert read_invitation(path).is_shared == (path.name == "secret")


def test_a_variable_is_read_and_no_error_shows_its_text(path, monkeypatch):
    with pytest.raises(DataError, match="`FLEET` is not set"):
        read_invitation("env:FLEET")
    monkeypatch.setenv("FLEET", path.read_text())
    assert read_invitation("env:FLEET").identity.key == read_invitation(path).identity.key
    monkeypatch.setenv("FLEET", path.read_text()[:-40])
    for given in ("env:FLEET", path.read_text()):
        with pytest.raises(DataError) as refusal:
            read_invitation(given)
        assert "PRIVATE" not in str(refusal.value)
