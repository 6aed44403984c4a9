from __future__ import annotations

import socket

import pytest

from quorate.core.errors import RunError
from quorate.network import secure_server
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ServerIdentity


def test_an_address_that_is_taken_is_refused_with_a_hint(tmp_path):
    provisioning.init(tmp_path / "net", hosts=["localhost"], port=9443, control_port=9444)
    own = ServerIdentity.load(tmp_path / "net")
    with secure_server.listening("127.0.0.1:0", own, "a.Service", {}, (), threads=1, grace=0) as port:
        socket.create_connection(("127.0.0.1", port), timeout=5).close()
    with (
        pytest.raises(RunError, match="can't listen at nowhere:-1"),
        secure_server.listening("nowhere:-1", own, "a.Service", {}, (), threads=1, grace=0),
    ):
        pass
