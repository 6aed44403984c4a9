from __future__ import annotations

import pytest

from quorate.core.errors import DataError
from quorate.engines.grpc.peers.credentials import port_identity, require_client
from quorate.network.identity import x509
from tests.engines.grpc.peers.network import AUTHORITY, client


def test_port_credentials_identify_the_signing_client():
    credentials = port_identity(client(3)).credentials
    assert require_client(credentials, AUTHORITY.certificate) == "c3"


def test_a_port_of_a_stranger_or_with_anothers_signature_is_refused():
    stranger = port_identity(client(3, x509.authority("theirs", 30))).credentials
    with pytest.raises(DataError, match="not issued by this federation"):
        require_client(stranger, AUTHORITY.certificate)
    own, other = port_identity(client(3)).credentials, port_identity(client(4)).credentials
    with pytest.raises(DataError, match="signature is not valid"):
        require_client(own.model_copy(update={"authority": other.authority}), AUTHORITY.certificate)
