"""The folder of a federation: its certificate authorities, its server's certificates, and its clients' bundles.

Files:
    federation.json: the clients and operators; see `quorate.network.identity.client_registry.Registry`.
    ca.key, ca.pem: key and certificate of the authority that signs the certificates of clients.
    control-ca.key, control-ca.pem: the same for operators.
    server.key, server.pem: key and certificate of the server's port for clients.
    control.key, control.pem: the same for operators.
    operator.json: an operator's bundle, of the same form as a client's.
    invitations/NAME.json: a client's bundle, all that it needs; see `quorate.network.identity.bundles`.
    invitations/NAME.answer.json: the same without the key, for a client that has made its key itself.

Keys and bundles can be read by their owner only. Needs the extra `federation`.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from quorate.core.errors import DataError, RecipeError
from quorate.core.files import write_atomically
from quorate.network.addresses import format_address, parse_address
from quorate.network.identity import bundles, client_registry, x509
from quorate.network.identity.client_registry import RegisteredClient, Registry, require_name
from quorate.network.identity.credentials import ClientIdentity, ServerCredentials, authenticate
from quorate.network.identity.x509 import KeyPair

PORT = 9092
CONTROL_PORT = 9093
_AUTHORITY_DAYS = 3650.0
_DAYS = 730.0
_LOCAL = "127.0.0.1"
_LEAST_LONGER = datetime.timedelta(hours=1)  # for which a renewed certificate could be valid


def init(
    folder: Path,
    name: str = "federation",
    hosts: Sequence[str] = (),
    *,
    port: int = PORT,
    control_port: int = CONTROL_PORT,
    days: float = _DAYS,
) -> Registry:
    """Create a federation in a folder that is empty or does not exist.

    Args:
        name: the federation's name.
        hosts: where clients reach the server, HOST or HOST:PORT; none: on this machine.
        port: where the server listens for clients; also the port of a host that is given without one.
        control_port: where it listens for operators.
        days: validity of the certificates, in days.

    Raises:
        QuorateError: if the folder is not empty, or a name, host or port is not valid.
    """
    require_name(name, "a federation")
    addresses = _normalise_addresses(hosts, port)
    if port == control_port:
        raise RecipeError(f"clients and operators need different ports; got {port} for both", f"--port {PORT}")
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise DataError(f"`{folder}` is not an empty folder", "name one that does not exist yet")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        folder.chmod(0o700)
        for authority in ("ca", "control-ca"):
            _write_key_pair(folder, authority, x509.authority(f"{name} {authority}", max(days, _AUTHORITY_DAYS)))
        registry = Registry(federation=name, addresses=addresses, port=port, control_port=control_port)
        registry = _issue_server_certificates(folder, registry, days)
        client_registry.write(folder, registry)
    except OSError as error:
        raise DataError(f"can't write to `{folder}`: {error.strerror}") from error
    return registry


@dataclass(frozen=True)
class Invitation:
    """A client's invitation.

    Args:
        bundle: the file to transfer to the client; without a key if it has made its own.
        number: the client's number.
        fingerprint: SHA-256 fingerprint of the client's certificate.
    """

    bundle: Path
    number: int
    fingerprint: str


def invite(
    folder: Path,
    name: str,
    out: Path | None = None,
    *,
    renew: bool = False,
    days: float = _DAYS,
    request: bytes | None = None,
) -> Invitation:
    """Create a client's key and certificate, and write them into one file, which is all that the client needs.

    Args:
        out: the file, which must not exist; None: NAME.json, or NAME.answer.json, in `invitations` of the folder.
        renew: replace the certificate of an invited client, which keeps its number.
        request: a certificate signing request for a key that the client has made itself; the file then holds no key.

    Raises:
        QuorateError: if the name is taken or revoked, or there is no client of that name to renew.
    """
    require_name(name, "a client")
    bundle = out or folder / "invitations" / f"{name}.json"
    if out is None and request is not None:
        bundle = bundles.answer_path(bundle)
    with client_registry.locked_registry(folder) as registry:
        numbers = {client.name.casefold(): number for number, client in enumerate(registry.clients)}
        number, predecessors = numbers.get(name.casefold(), len(registry.clients)), 0
        if renew:
            number, client = registry.client(name)
            _require_not_revoked(client)
            name, predecessors = client.name, client.predecessors
        elif any(each.name.casefold() == name.casefold() for each in registry.secrets):
            raise RecipeError(f"`{name}` is the name of a shared secret", "another name")
        elif name.casefold() in numbers:
            _require_not_revoked(registry.clients[number])
            raise RecipeError(
                f"client `{name}` is already invited, as number {number}", f"{name} --renew, or another name"
            )
        if bundle.exists() and not (renew and out is None):
            raise DataError(f"`{bundle}` already exists", "remove it, or name another file with --out")
        signer = _load_authority(folder, "ca")
        if request is None:
            pair = x509.issue(signer, name, "client", days)
        else:
            pair = KeyPair(b"", x509.issue_for(signer, request, name, days))
        client = _make_registry_entry(name, pair.certificate, predecessors)
        clients = (*registry.clients[:number], client, *registry.clients[number + 1 :])
        identity = _build_identity(folder, "ca", registry, client, number, pair, registry.addresses)
        try:
            bundle.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(bundle, identity.to_json() if request is None else identity.answer(), private=True)
            client_registry.write(folder, registry.model_copy(update={"clients": clients}))
        except OSError as error:
            raise DataError(
                f"can't invite `{name}`: can't write `{bundle}`: {error.strerror}", "name a file with --out"
            ) from error
    return Invitation(bundle, number, client.fingerprint)


def enrol(folder: Path, requests: Mapping[int, tuple[str, bytes]], *, days: float = _DAYS) -> dict[int, bytes]:
    """Register clients that have made their keys themselves, and return their certificates by number.

    Args:
        requests: name and certificate signing request, by client number. Use the next free numbers, or those of
            existing clients, whose certificates then become invalid.

    Raises:
        QuorateError: if a name is taken, or a request is not valid; nobody is registered then.
    """
    signer = _load_authority(folder, "ca")
    with client_registry.locked_registry(folder) as registry:
        clients, issued = list(registry.clients), dict[int, bytes]()
        for number, (name, request) in sorted(requests.items()):
            issued[number] = x509.issue_for(signer, request, require_name(name, "a client"), days)
            predecessors = clients[number].predecessors + 1 if number < len(clients) else 0
            clients[number : number + 1] = [_make_registry_entry(name, issued[number], predecessors)]
        names = [client.name.casefold() for client in clients]
        if len(set(names)) < len(names):
            raise RecipeError("two clients can't have the same name", "choose another name")
        client_registry.write(folder, registry.model_copy(update={"clients": tuple(clients)}))
    return issued


def renew_client(folder: Path, presented: bytes, request: bytes) -> bytes:
    """Issue a new certificate to a connected client that asks for one, with the same validity period as the old one.

    The answer is also stored, so that a client gets the same one again if it was lost, or two processes have asked.

    Args:
        presented: the client's certificate; it stays valid until it expires.
        request: the client's certificate signing request.

    Raises:
        QuorateError: if the client is revoked or replaced, its request is not valid, or the authority's key is not in
            the folder, or expires itself.
    """
    if not (folder / "ca.key").exists():
        raise DataError("the certificate authority's key is not in the federation's folder")
    signer = _load_authority(folder, "ca")
    with client_registry.locked_registry(folder) as registry:
        number, client = authenticate(registry.clients, presented, "client", registry.federation)
        answer = bundles.answer_path(folder / "invitations" / f"{client.name}.json")
        issued = bundles.read_answer_certificate(answer) if client.former == x509.fingerprint(presented) else None
        if issued and client.fingerprint == x509.fingerprint(issued) and x509.has_same_key(request, issued):
            return issued
        end = x509.expires(signer.certificate)
        if end - x509.expires(presented) < _LEAST_LONGER:
            raise DataError(f"the federation's authority expires on {end:%Y-%m-%d}, too")
        certificate = x509.issue_for(signer, request, client.name, x509.validity(presented))
        renewed = _make_registry_entry(client.name, certificate, client.predecessors)
        renewed = renewed.model_copy(update={"former": x509.fingerprint(presented), "secret": client.secret})
        clients = (*registry.clients[:number], renewed, *registry.clients[number + 1 :])
        pair = KeyPair(b"", certificate)
        identity = _build_identity(folder, "ca", registry, renewed, number, pair, registry.addresses)
        answer.parent.mkdir(exist_ok=True)
        write_atomically(answer, identity.answer(), private=True)
        client_registry.write(folder, registry.model_copy(update={"clients": clients}))
    return certificate


def revoke(folder: Path, name: str) -> int:
    """Revoke a client's certificate, also for a running server, and return the client's number.

    Raises:
        QuorateError: if no client has that name.
    """
    with client_registry.locked_registry(folder) as registry:
        number, client = registry.client(name)
        revoked = client.model_copy(update={"state": "revoked"})
        clients = (*registry.clients[:number], revoked, *registry.clients[number + 1 :])
        client_registry.write(folder, registry.model_copy(update={"clients": clients}))
    return number


def renew(folder: Path, hosts: Sequence[str] = (), days: float = _DAYS) -> Registry:
    """Issue new certificates for the server, and a new bundle for the operator; clients keep theirs.

    Args:
        hosts: new addresses for clients, which existing bundles lack; none: unchanged.

    Raises:
        QuorateError: if the folder is not a federation's, or the authorities' keys are not in it.
    """
    with client_registry.locked_registry(folder) as registry:
        if hosts:
            registry = registry.model_copy(update={"addresses": _normalise_addresses(hosts, registry.port)})
        renewed = _issue_server_certificates(folder, registry, days)
        client_registry.write(folder, renewed)
    return renewed


def _normalise_addresses(hosts: Sequence[str], port: int) -> tuple[str, ...]:
    """Return each host as HOST:PORT, filling in the default port; without hosts, this machine's loopback addresses."""
    return tuple(format_address(*parse_address(host, port)) for host in hosts or ("localhost", _LOCAL))


def _issue_server_certificates(folder: Path, registry: Registry, days: float) -> Registry:
    """Write the certificates of both ports, and the operator's bundle; return the registry with the new operator."""
    own_hosts = [parse_address(address)[0] for address in registry.addresses]
    hosts = list(dict.fromkeys([*own_hosts, "localhost", _LOCAL, "::1"]))
    _write_key_pair(
        folder, "server", x509.issue(_load_authority(folder, "ca"), registry.federation, "server", days, hosts)
    )
    control = _load_authority(folder, "control-ca")
    _write_key_pair(folder, "control", x509.issue(control, registry.federation, "server", days, hosts))
    pair = x509.issue(control, "operator", "client", days)
    operator = _make_registry_entry("operator", pair.certificate)
    addresses = tuple(format_address(host, registry.control_port) for host in dict.fromkeys([*own_hosts, _LOCAL]))
    identity = _build_identity(folder, "control-ca", registry, operator, 0, pair, addresses)
    write_atomically(folder / "operator.json", identity.to_json("operator"), private=True)
    return registry.model_copy(update={"operators": (operator,)})


def _build_identity(
    folder: Path,
    authority: str,
    registry: Registry,
    client: RegisteredClient,
    number: int,
    pair: KeyPair,
    addresses: tuple[str, ...],
) -> ClientIdentity:
    """Build a client's or operator's `ClientIdentity` from its key pair and the named authority's certificate."""
    signer = (folder / f"{authority}.pem").read_bytes()
    return ClientIdentity(pair.key, pair.certificate, signer, client.name, number, addresses, registry.federation)


def _make_registry_entry(name: str, certificate: bytes, predecessors: int = 0) -> RegisteredClient:
    fingerprint, expires = x509.fingerprint(certificate), x509.expires(certificate)
    return RegisteredClient(name=name, fingerprint=fingerprint, expires=expires, predecessors=predecessors)


def _load_authority(folder: Path, name: str) -> KeyPair:
    """Load the key and certificate of the named certificate authority from the federation's folder."""
    credentials = ServerCredentials.load(folder, name, name)
    return KeyPair(credentials.key, credentials.cert)


def _write_key_pair(folder: Path, name: str, pair: KeyPair) -> None:
    """Write a key pair as NAME.key, readable only by its owner, and NAME.pem."""
    write_atomically(folder / f"{name}.key", pair.key, private=True)
    write_atomically(folder / f"{name}.pem", pair.certificate)


def _require_not_revoked(client: RegisteredClient) -> None:
    if client.state == "revoked":
        raise RecipeError(
            f"client `{client.name}` is revoked; its name and number can't be assigned again", "another name"
        )
