"""Identities in a federation: the certificates of servers, clients and operators, and their authentication.

Clients and operators connect to different ports, and each port trusts a certificate authority of its own: a client's
certificate is not accepted at the control port, nor an operator's at the clients' port. Needs the extra
`federation`.
"""

from __future__ import annotations

import binascii
import hashlib
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from quorate.core.errors import DataError, QuorateError
from quorate.core.files import quote_path, write_atomically
from quorate.network.addresses import parse_address
from quorate.network.identity import bundles, client_registry, x509
from quorate.network.identity.client_registry import RegisteredClient, Registry
from quorate.network.identity.x509 import KeyPair, expires, now, require_matching

_WITH_ARTICLE = {"client": "a client", "operator": "an operator", "secret": "many scripts with `federation=`"}


class AccessDenied(QuorateError):
    """A client or an operator is not authenticated; the message gives the reason."""


@dataclass(frozen=True)
class ServerCredentials:
    """Key and certificate of one of a server's ports, and the authority that is trusted there, as PEM."""

    key: bytes = field(repr=False)
    cert: bytes
    ca: bytes

    @staticmethod
    def load(folder: Path, server: str, authority: str) -> ServerCredentials:
        """Read NAME.key and NAME.pem of a server, and NAME.pem of an authority.

        Raises:
            DataError: if one is missing, damaged or expired, they do not match, or the key can be read by others.
        """
        paths = folder / f"{server}.key", folder / f"{server}.pem", folder / f"{authority}.pem"
        public = (bundles.read_public(path) for path in paths[1:])
        credentials = ServerCredentials(bundles.read_private(paths[0]), *public)
        require_matching(KeyPair(credentials.key, credentials.cert), credentials.ca, paths)
        expiry = min(expires(credentials.cert), expires(credentials.ca))
        if expiry <= now():
            raise DataError(
                f"`{paths[1]}` or its authority expired on {expiry:%Y-%m-%d}",
                f"quorate federation renew {quote_path(folder)}",
            )
        return credentials


class ServerIdentity:
    """A server's certificates, and the clients and operators that it authenticates.

    The authorities' keys, `ca.key` and `control-ca.key`, are not needed and can be stored elsewhere.

    Args:
        folder: the federation's folder, created by `quorate federation init`.
        clients: credentials of the clients' port.
        control: credentials of the control port.
    """

    def __init__(self, folder: Path, clients: ServerCredentials, control: ServerCredentials) -> None:
        """Store the server's credentials, and read the registry of clients from `folder`."""
        self.folder, self.control = folder, control
        self.key, self.cert, self.ca = clients.key, clients.cert, clients.ca
        self._version: tuple[int, int, int] | None = None
        self._registry = client_registry.read(folder)

    @classmethod
    def load(cls, folder: Path) -> ServerIdentity:
        """Read a server's identity.

        Raises:
            DataError: if a file is missing or damaged, or a key can be read by others.
        """
        client_registry.read(folder)
        return cls(
            folder,
            ServerCredentials.load(folder, "server", "ca"),
            ServerCredentials.load(folder, "control", "control-ca"),
        )

    @property
    def registry(self) -> Registry:
        """The clients and operators; read again whenever the file has changed."""
        status = (self.folder / client_registry.FILE).stat()
        version = (status.st_mtime_ns, status.st_size, status.st_ino)
        if version != self._version:
            self._registry, self._version = client_registry.read(self.folder), version
        return self._registry

    @property
    def federation(self) -> str:
        """The federation's name."""
        return self._registry.federation

    def authenticate_client(self, pem: bytes) -> tuple[int, str]:
        """Return number and name of the client that has presented a certificate.

        Raises:
            AccessDenied: if it is unknown, revoked or expired.
        """
        number, client = authenticate(self.registry.clients, pem, "client", self.federation)
        return number, client.name

    def authenticate_operator(self, pem: bytes) -> str:
        """Return the name of the operator that has presented a certificate.

        Raises:
            AccessDenied: if it is unknown, revoked or expired.
        """
        return authenticate(self.registry.operators, pem, "operator", self.federation)[1].name


def authenticate(
    known: tuple[RegisteredClient, ...], pem: bytes, kind: str, federation: str
) -> tuple[int, RegisteredClient]:
    """Look up a presented certificate among the registered clients or operators; return the number and the entry.

    Args:
        kind: "client" or "operator".

    Raises:
        AccessDenied: if it is unknown, revoked or expired.
    """
    try:
        fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem.decode("ascii"))).hexdigest()
    except (ValueError, binascii.Error) as error:
        raise AccessDenied(f"{_WITH_ARTICLE[kind]} has presented an invalid certificate") from error
    for number, client in enumerate(known):
        if fingerprint in client.fingerprints:
            if client.state == "revoked":
                raise AccessDenied(f"{kind} `{client.name}` ({number}) is revoked")
            if (expiry := expires(pem)) <= now():
                raise AccessDenied(
                    f"the certificate of {kind} `{client.name}` ({number}) expired on {expiry:%Y-%m-%d}",
                    f"quorate federation invite FOLDER {client.name} --renew",
                )
            return number, client
    raise AccessDenied(
        f"the certificate {fingerprint[:16]}... does not belong to any {kind} in federation `{federation}`, or has been"
        " replaced"
    )


@dataclass
class ClientIdentity:
    """The identity of a client, or an operator, from its bundle.

    Args:
        key: the private key, as PEM.
        cert: the certificate, as PEM; it is reread for each connection, since it may have been renewed.
        ca: the authority that must have signed the server's certificate.
        name: the client's or operator's name, unique in the federation.
        number: the client's number, counted from 0.
        addresses: the server's addresses, HOST:PORT, tried in order.
        federation: the federation's name.
        bundle: path of the bundle file, where a renewed certificate is stored; None: it is not renewed.
    """

    key: bytes = field(repr=False)
    cert: bytes
    ca: bytes
    name: str
    number: int
    addresses: tuple[str, ...]
    federation: str
    bundle: Path | None = field(default=None, compare=False)
    _current: bytes = field(init=False, repr=False, compare=False)
    _version: tuple[tuple[int, int], ...] | None = field(default=None, init=False, repr=False, compare=False)

    def sign(self, content: bytes) -> bytes:
        """Return a signature by the certificate's key."""
        return x509.sign(self.key, content)

    def signer(self, certificate: bytes, content: bytes, signature: bytes) -> str:
        """Verify another client's signature, and return that client's name; see `x509.client_that_signed`."""
        return x509.client_that_signed(certificate, self.ca, content, signature)

    def renew(self, certificate: bytes) -> None:
        """Switch to a new certificate for the same key, and store it in the bundle.

        Raises:
            DataError: if the certificate is for another key or from another authority.
        """
        assert self.bundle is not None
        require_matching(KeyPair(self.key, certificate), self.ca, (self.bundle, Path("the answer"), self.bundle))
        self.cert = certificate
        with suppress(OSError):  # of a bundle on a read-only disk: the next process renews it again
            write_atomically(self.bundle, self.to_json(), private=True)

    def _refresh(self) -> None:
        """Reload the certificate if the bundle file has changed and holds a newer one for the same key."""
        if self.bundle is None or (version := bundles.version(self.bundle)) == self._version:
            return
        self._version = version
        with suppress(QuorateError):  # it is damaged or expired
            stored = ClientIdentity.load(self.bundle)
            if stored.key == self.key and x509.valid_from(stored._current) > x509.valid_from(self._current):
                self._current = stored._current

    @classmethod
    def load(cls, path: Path, kind: str = "client") -> ClientIdentity:
        """Read a bundle.

        Args:
            kind: "client" or "operator".

        Raises:
            DataError: if the file is missing, damaged, of the other kind, expired, or can be read by others.
        """
        version = bundles.version(path)
        identity = cls._from_bundle(bundles.read(path), path, kind)
        identity._version = version
        return identity

    @classmethod
    def _from_bundle(cls, bundle: bundles.Bundle, path: Path, kind: str) -> ClientIdentity:
        """Validate a bundle that has been read from a path; see `load`."""
        if bundle.quorate != kind:
            raise DataError(f"`{path}` is the bundle of {_WITH_ARTICLE[bundle.quorate]}, not of {_WITH_ARTICLE[kind]}")
        pair = KeyPair(bundle.key.encode(), bundle.certificate.encode())
        require_matching(pair, bundle.authority.encode(), (path, path, path))
        expiry = expires(pair.certificate)
        if expiry <= now():
            hints = {"operator": "quorate federation renew FOLDER", "secret": "ask the operator for a new secret"}
            how = hints.get(kind) or manual_renewal_hint(path, bundle.name)
            raise DataError(f"the certificate in `{path}` expired on {expiry:%Y-%m-%d}", how)
        identity = cls(
            pair.key,
            pair.certificate,
            bundle.authority.encode(),
            client_registry.require_name(bundle.name, "a client"),
            bundle.number,
            tuple(bundle.addresses),
            client_registry.require_name(bundle.federation, "a federation"),
            path if kind == "client" else None,
        )
        for address in identity.addresses:
            parse_address(address)
        return identity

    def to_json(self, kind: Literal["client", "operator", "secret"] = "client") -> bytes:
        """Serialize the identity as a JSON bundle, including the private key, in the format that `load` reads."""
        return bundles.to_json(bundles.Bundle(quorate=kind, key=self.key.decode(), **self._public_fields()))

    def answer(self) -> bytes:
        """Serialize the identity without its private key, as the answer for a client that has made its own key."""
        return bundles.to_json(bundles.Answer(**self._public_fields()))

    def _public_fields(self) -> dict[str, Any]:
        """Return the fields that a bundle and an answer have in common: everything except the private key."""
        return {
            "federation": self.federation,
            "name": self.name,
            "number": self.number,
            "addresses": list(self.addresses),
            "certificate": self.cert.decode(),
            "authority": self.ca.decode(),
        }


class _Renewable:
    """A descriptor for `ClientIdentity.cert` that reloads the certificate if another process has renewed it."""

    def __get__(self, identity: ClientIdentity, owner: object = None) -> bytes:
        """Return the client's certificate, reloading it first if another process has renewed it."""
        identity._refresh()
        return identity._current

    def __set__(self, identity: ClientIdentity, certificate: bytes) -> None:
        """Replace the identity's certificate in memory."""
        identity._current = certificate


ClientIdentity.cert = _Renewable()  # type: ignore[assignment]  # in place of a plain attribute


def manual_renewal_hint(bundle: Path, name: str) -> str:
    """Return the hint on how to renew a client's certificate manually, when the server can't do it."""
    return f"type `quorate federation request {name} --out {quote_path(bundle)}`, and send the request to the operator"
