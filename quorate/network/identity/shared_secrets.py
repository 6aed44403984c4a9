"""One secret for many workers: a bundle whose certificate may not train, but enrols members with keys of their own.

A secret has a limited number of places. If none is left, a newcomer gets that of a member which is away, as among
volunteers. Revoked members keep their numbers, and take no place.

A member's certificate names its secret. So it can get a place again when its own is given away, or when a new server
has an older copy of the registry.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.files import write_atomically
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.client_registry import Registry, _SharedSecret, require_name
from quorate.network.identity.credentials import AccessDenied

_MEMBER = re.compile(r"urn:quorate:member:(?P<secret>[0-9a-f]{64}):(?P<issued>\d+):(?P<name>.+)")


class NoPlace(RunError):
    """All places of a secret are taken, for now."""


class Enrolled(NamedTuple):
    """A new member, with its certificate as PEM."""

    number: int
    name: str
    certificate: bytes


def create_secret(folder: Path, name: str, out: Path | None, members: int, days: float) -> Path:
    """Write a secret for up to `members` workers at a time, and return its path."""
    require_name(name, "a secret")
    path = out or folder / "invitations" / f"{name}.json"
    with client_registry.locked_registry(folder) as registry:
        if name.casefold() in _list_names(registry):
            raise RecipeError(f"federation `{registry.federation}` has a client or a secret `{name}`", "another name")
        if path.exists():
            raise DataError(f"`{path}` already exists", "remove it, or name another file with --out")
        pair = x509.issue(provisioning._load_authority(folder, "ca"), name, "client", days)
        entry = provisioning._make_registry_entry(name, pair.certificate)
        identity = provisioning._build_identity(folder, "ca", registry, entry, 0, pair, registry.addresses)
        line = json.dumps(json.loads(identity.to_json("secret")))  # which fits into an environment variable
        secret = _SharedSecret(**dict(entry), members=members)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, f"{line}\n".encode(), private=True)
            client_registry.write(folder, registry.model_copy(update={"secrets": (*registry.secrets, secret)}))
        except OSError as error:
            raise DataError(f"can't write `{path}`: {error.strerror}", "name a file with --out") from error
    return path


def withdraw_secret(folder: Path, name: str) -> bool:
    """Let a secret enrol no further member; return False if no secret has that name."""
    with client_registry.locked_registry(folder) as registry:
        found = next((each for each in registry.secrets if each.name.casefold() == name.casefold()), None)
        if found is not None:
            client_registry.write(folder, _change_secret(registry, found, state="revoked"))
    return found is not None


def find_secret(registry: Registry, pem: bytes) -> _SharedSecret | None:
    """Return the secret that a certificate belongs to, whether it is valid or not."""
    try:
        fingerprint = x509.fingerprint(pem)
    except DataError:
        return None
    return next((each for each in registry.secrets if each.fingerprint == fingerprint), None)


def enrol_member(folder: Path, pem: bytes, request: bytes, host: str, absent: Sequence[int]) -> Enrolled:
    """Sign the key of a process that has presented a secret.

    Args:
        request: Its certificate signing request.
        host: The name of its machine, which becomes a part of its own.
        absent: The numbers of the clients whose places may be given away, the first one first.

    Raises:
        AccessDenied: If the secret is withdrawn or expired.
        NoPlace: If the process should try again later.
        DataError: If the request is invalid, or the folder lacks the authority's key.
    """
    signer = provisioning._load_authority(folder, "ca")
    with client_registry.locked_registry(folder) as registry:
        secret = find_secret(registry, pem)
        if secret is None or secret.state == "revoked":
            raise AccessDenied("its secret has been withdrawn")
        if client_registry.has_expired(secret):
            raise AccessDenied(f"its secret expired on {secret.expires:%Y-%m-%d}")
        number = _find_place(registry, secret, absent)
        name, issued = _make_name(registry, host or secret.name, secret)
        uri = f"urn:quorate:member:{secret.fingerprint}:{issued}:{name}"
        key = x509._request_public_key(request)
        certificate = x509._sign_certificate(signer, key, name, "client", provisioning._DAYS, uri=uri)
        member = Enrolled(number, name, certificate)
        client_registry.write(folder, _add_member(_change_secret(registry, secret, issued=issued), secret, member))
    return member


def is_unlisted_member(registry: Registry, pem: bytes) -> bool:
    """Return whether a secret has enrolled a certificate that has no place, not even a revoked one."""
    if _MEMBER.fullmatch(x509._read_uri(pem)) is None:
        return False
    fingerprint = x509.fingerprint(pem)
    return not any(fingerprint in each.fingerprints for each in registry.clients)


def restore_member(folder: Path, pem: bytes, absent: Sequence[int]) -> Enrolled:
    """Give a place to an unlisted member whose certificate TLS has verified; see `enrol_member`."""
    claim = _MEMBER.fullmatch(x509._read_uri(pem))
    with client_registry.locked_registry(folder) as registry:
        if claim is None or not is_unlisted_member(registry, pem):
            raise DataError("it has a place already")
        secret = next((each for each in registry.secrets if each.fingerprint == claim["secret"]), None)
        if secret is None or secret.state == "revoked":
            raise AccessDenied("its secret has been withdrawn, or is newer than this server's identity folder")
        # Members outlast their secret, but one that has lost its place on this server counts as a newcomer.
        if client_registry.has_expired(secret) and int(claim["issued"]) <= secret.issued:
            raise AccessDenied(f"its secret expired on {secret.expires:%Y-%m-%d}")
        name = claim["name"]
        if name.casefold() in _list_names(registry):
            name, _ = _make_name(registry, name.rpartition("-")[0], secret)
        member = Enrolled(_find_place(registry, secret, absent), name, pem)
        client_registry.write(folder, _add_member(registry, secret, member))
    return member


def _add_member(registry: Registry, secret: _SharedSecret, member: Enrolled) -> Registry:
    number = member.number
    clients = list(registry.clients)
    predecessors = clients[number].predecessors + 1 if number < len(clients) else 0
    entry = provisioning._make_registry_entry(member.name, member.certificate, predecessors)
    clients[number : number + 1] = [entry.model_copy(update={"secret": secret.name})]
    return registry.model_copy(update={"clients": tuple(clients)})


def _find_place(registry: Registry, secret: _SharedSecret, absent: Sequence[int]) -> int:
    clients = enumerate(registry.clients)
    own = {number for number, each in clients if each.secret == secret.name and each.state != "revoked"}
    if len(own) < secret.members:
        return len(registry.clients)
    for number in absent:
        if number in own:
            return number
    raise NoPlace(f"all {secret.members} places of the secret `{secret.name}` are taken")


def _make_name(registry: Registry, host: str, secret: _SharedSecret) -> tuple[str, int]:
    """Return a name that no member has had, and the secret's new count."""
    short = re.sub(r"[^A-Za-z0-9]+", "-", host.partition(".")[0])[:30].strip("-") or "worker"
    names = _list_names(registry)
    others = sum(each.issued for each in registry.secrets) - secret.issued
    issued = secret.issued + 1
    while f"{short}-{others + issued}".casefold() in names:
        issued += 1
    return f"{short}-{others + issued}", issued


def _list_names(registry: Registry) -> set[str]:
    return {each.name.casefold() for each in (*registry.clients, *registry.secrets)}


def _change_secret(registry: Registry, secret: _SharedSecret, **changes: object) -> Registry:
    secrets = tuple(each.model_copy(update=changes) if each is secret else each for each in registry.secrets)
    return registry.model_copy(update={"secrets": secrets})
