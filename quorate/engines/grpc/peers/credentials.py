"""Certificates of the ports at which clients serve each other.

A client's certificate is valid for connections that the client opens, not for those that it accepts: else it could pose
as the server. Its port therefore has a certificate authority of its own, whose key never leaves the process, and which
the client signs with the key of its certificate.
"""

from __future__ import annotations

from dataclasses import dataclass

from quorate.engines.grpc.peers.protocol import PortCredentials
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.identity.x509 import KeyPair

HOST = "peer.invalid"
"""The host name in the certificates of all peer ports; a connecting client verifies the signature instead."""
_DAYS = 3650.0  # longer than a run
_PURPOSE = b"quorate: authority of a port for clients\n"


@dataclass(frozen=True)
class PortIdentity:
    """The key and certificate of a client's peer port, and the proof that the port belongs to that client."""

    pair: KeyPair
    credentials: PortCredentials


def port_identity(identity: ClientIdentity) -> PortIdentity:
    """Create the certificates of a client's port."""
    authority = x509.authority(identity.name, _DAYS)
    signature = x509.sign(identity.key, _PURPOSE + authority.certificate)
    credentials = PortCredentials(
        authority=authority.certificate.decode(), certificate=identity.cert.decode(), signature=signature.hex()
    )
    return PortIdentity(x509.issue(authority, identity.name, "server", _DAYS, [HOST]), credentials)


def require_client(credentials: PortCredentials, authority: bytes) -> str:
    """Verify that a client of the federation has signed a port's credentials, and return that client's name.

    Args:
        authority: the federation's certificate.

    Raises:
        DataError: if no client of the federation has signed them.
    """
    content, signature = _PURPOSE + credentials.authority.encode(), bytes.fromhex(credentials.signature)
    return x509.client_that_signed(credentials.certificate.encode(), authority, content, signature)
