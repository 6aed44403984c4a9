"""The commands `quorate federation ...` that manage identities: init, invite, show, revoke, renew and list."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from quorate.cli.options import Json, out_console
from quorate.core.errors import RecipeError
from quorate.core.extras import require
from quorate.core.files import quote_path, to_json, write_atomically

Folder = Annotated[
    Path,
    typer.Argument(help="The federation's folder; it contains private keys, keep it secret.", show_default=False),
]
Named = Annotated[str, typer.Argument(metavar="NAME", help="The client's name.", show_default=False)]
Days = Annotated[float, typer.Option(help="Validity of the certificate, in days.", min=0.01, max=36500)]
Hosts = Annotated[
    list[str] | None,
    typer.Option(
        "--host",
        metavar="HOST[:PORT]",
        help="Address at which clients reach the server; can be repeated. Default: this machine only.",
        show_default=False,
    ),
]


RECIPE = """\
# A federation of five clients. The server can read sums of their updates only.
#
# Server and clients need the same recipe. Replace [task] with your own: name = "table", file = "patients.*" and
# target = "sick" train on a table of each client; name = "task.py:make_task" on anything else.

workers = 5             # clients; each has the number of its invitation

[task]
name = "digits"

[program]
name = "federated"
rounds = 20
cohort = 5              # clients in a round
quorum = 3              # a round continues without missing clients if at least this many remain
epochs = 1
batch = 20

[optimizer]
name = "sgd"
lr = 0.1

[privacy]
secure_aggregation = true
"""
"""The starter recipe that `quorate federation init` writes."""


def require_installed() -> None:
    """Check that gRPC and cryptography are installed.

    Raises:
        RecipeError: if one is missing, with the command that installs it.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # it would log every rejected connection
    require("federations over a network", "grpc", "cryptography")


def init(
    folder: Folder,
    name: Annotated[str, typer.Option(help="The federation's name.")] = "federation",
    host: Hosts = None,
    port: Annotated[int, typer.Option(help="The server's port for clients.", min=1, max=65535)] = 9092,
    control_port: Annotated[int, typer.Option(help="The server's port for operators.", min=1, max=65535)] = 9093,
    days: Days = 730.0,
) -> None:
    """Create a federation: its certificate authorities, its server's certificates and an operator's bundle."""
    require_installed()
    from quorate.network.identity import provisioning

    registry = provisioning.init(folder, name, host or (), port=port, control_port=control_port, days=days)
    write_output(f"federation `{name}`: {folder}; anyone with the private keys in it can add clients: keep it secret")
    write_output(f"clients reach its server at {', '.join(registry.addresses)}")
    if not host:
        write_output("these addresses work only on this machine: give --host NAME for clients on other machines")
        write_output(f"the server listens on all interfaces, unless `serve` gets --address 127.0.0.1:{port}")
    recipe = folder / "recipe.toml"
    write_atomically(recipe, RECIPE.encode())
    write_output(f"a starter recipe: {recipe}; to train by it, the server and each client need a copy")
    write_output(f"next: quorate federation invite {quote_path(folder)} NAME")


def request(
    name: Named,
    out: Annotated[
        Path | None,
        typer.Option(
            help="File for the client's bundle. Default: NAME.json in the current folder.", show_default=False
        ),
    ] = None,
) -> None:
    """Create a client's private key on its own machine, and a certificate request. The key never leaves the machine.

    If the bundle exists, the request renews its certificate.
    """
    require_installed()
    from quorate.network.identity import bundles

    bundle = out or Path(f"{name}.json")
    sent, fingerprint = bundles.request(bundle, name)
    write_output(f"{bundle} holds your private key: keep it here, and secret")
    write_output(f"{sent} is the request, without secrets: send it to the federation's operator, by e-mail if you like")
    write_output("Read the request's fingerprint to the operator by telephone:")
    write_output(_format_fingerprint(fingerprint))
    write_output(f"Save the operator's answer as {bundles.answer_path(bundle)}. Then:")
    write_output(f"quorate federation join {quote_path(bundle)} RECIPE --data FOLDER")


def invite(
    folder: Folder,
    name: Named,
    out: Annotated[
        Path | None,
        typer.Option(
            help="File for the bundle. Default: a file in `invitations` in the federation's folder.", show_default=False
        ),
    ] = None,
    renew: Annotated[
        bool, typer.Option("--renew", help="Replace the certificate of an invited client; the old one becomes invalid.")
    ] = False,
    request: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help=(
                "Answer a client's request from `quorate federation request`, so that its private key stays on its"
                " machine."
            ),
            show_default=False,
        ),
    ] = None,
    days: Days = 730.0,
    members: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=4096,
            help="Create one secret that up to this many scripts share at a time; each gets an identity of its own.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Invite a client by creating its bundle: one file with everything that the client needs to connect."""
    require_installed()
    from quorate.network.identity import provisioning

    if members is not None:
        if renew or request is not None:
            raise RecipeError("a shared secret is neither renewed nor requested", "create one with another name")
        _create_secret(folder, name, out, members, days)
        return
    asked = None if request is None else _confirm_request(request, name)
    invitation = provisioning.invite(folder, name, out, renew=renew, days=days, request=asked)
    if asked is None:
        write_output(f"client `{name}` has number {invitation.number}; its bundle: {invitation.bundle}")
        write_output("Anyone with this file can act as this client: treat it like a password.")
        write_output(
            "Transfer it over a secure channel, such as scp or a USB stick, not by e-mail, and delete it here."
        )
    else:
        write_output(f"client `{name}` has number {invitation.number}; the answer to its request: {invitation.bundle}")
        write_output("This file contains no secrets: send it to the client, by e-mail if you like.")
    write_output("Then compare its fingerprint by telephone with the output of `quorate federation show BUNDLE`:")
    write_output(_format_fingerprint(invitation.fingerprint))
    if asked is None:
        bundle = invitation.bundle.name
        write_output(f"on the client: quorate federation join {bundle} RECIPE --data FOLDER")
        write_output(f"or, for many training runs: quorate federation attend {bundle} --data FOLDER --rules FILE")
        write_output(f'or, in your own script: quorate.distributed(model, optimizer, "auto", federation="{bundle}")')
        write_output("if that script trains on the client's own data, add `samples=len(dataset)`")


def _create_secret(folder: Path, name: str, out: Path | None, members: int, days: float) -> None:
    from quorate.network.identity.shared_secrets import create_secret

    path = create_secret(folder, name, out, members, days)
    write_output(f"secret `{name}` lets up to {members} workers at a time join, for {days:g} days: {path}")
    write_output("Anyone with this file can be all of these workers: treat it like a password.")
    write_output(f'in your script: quorate.distributed(model, optimizer, "auto", federation="{path.name}")')
    write_output(f"to withdraw it: quorate federation revoke {quote_path(folder)} {name}")


def _confirm_request(path: Path, name: str) -> bytes:
    """Ask the operator to confirm the fingerprint of a client's certificate request, and return the request.

    Raises:
        RecipeError: if the operator does not confirm the fingerprint.
    """
    from quorate.network.identity import bundles, x509

    request = bundles.read_public(path)
    write_output(f"fingerprint of the request in {path}:")
    write_output(_format_fingerprint(x509.key_fingerprint(request)))
    try:
        same = typer.confirm(f"Does `{name}` read out the same fingerprint by telephone?")
    except typer.Abort:  # there is nobody to ask
        same = False
    if not same:
        raise RecipeError(
            "nothing was signed, since nobody has confirmed the fingerprint",
            "if it differs, the request was changed in transit: ask for it again, over another channel",
        )
    return request


def show(bundle: Annotated[Path, typer.Argument(help="A client's bundle.", show_default=False)]) -> None:
    """Show a bundle's client, server, expiry date and fingerprint."""
    require_installed()
    from quorate.network.identity import bundles, x509
    from quorate.network.identity.credentials import ClientIdentity

    is_shared = bundles.read(bundle).quorate == "secret"
    client = ClientIdentity.load(bundle, "secret" if is_shared else "client")
    what = f"shared secret `{client.name}`" if is_shared else f"client `{client.name}`, number {client.number},"
    write_output(f"{what} of federation `{client.federation}`")
    write_output(f"server: {', '.join(client.addresses)}")
    write_output(f"valid until {x509.expires(client.cert):%Y-%m-%d}")
    write_output(_format_fingerprint(x509.fingerprint(client.cert)))


def revoke(folder: Folder, name: Named) -> None:
    """Revoke a client permanently. A running server disconnects it immediately.

    Given the name of a shared secret, this lets no further worker join with it.
    """
    require_installed()
    from quorate.network.identity import client_registry, provisioning
    from quorate.network.identity.client_registry import FILE
    from quorate.network.identity.shared_secrets import withdraw_secret

    if withdraw_secret(folder, name):
        write_output(
            f"secret `{name}` is withdrawn; the workers that have joined with it go on, unless you revoke them"
        )
    else:
        number = provisioning.revoke(folder, name)
        write_output(f"client `{name}` ({number}) is revoked; its name and number can't be assigned again")
        if (secret := client_registry.read(folder).clients[number].secret) is not None:
            write_output(f"its machine can join under a new name until you also revoke the secret `{secret}`")
    write_output(f"the server uses its own copy of {folder / FILE}: if it runs elsewhere, copy this file there")


def renew(folder: Folder, host: Hosts = None, days: Days = 730.0) -> None:
    """Issue new server certificates and a new operator bundle. Clients keep their certificates."""
    require_installed()
    from quorate.network.identity import provisioning

    registry = provisioning.renew(folder, host or (), days)
    write_output(f"clients reach the server at {', '.join(registry.addresses)}; restart it to use its new certificates")
    if host:
        write_output(
            f"existing bundles have the old address: quorate federation invite {quote_path(folder)} NAME --renew"
        )


def list_clients(
    folder: Folder,
    runs: Annotated[
        Path | None,
        typer.Option(
            help="Folder of runs, such as `runs`: also list the runs in which each client took part.",
            show_default=False,
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """List the clients, their state and the expiry dates of their certificates."""
    require_installed()
    from quorate.network.identity import client_registry
    from quorate.network.identity.expiry import days_left
    from quorate.runs.federation import ended

    registry = client_registry.read(folder)
    took_part = [] if runs is None else ended.list_participations(runs, folder)
    if as_json:
        listed = registry.model_dump(mode="json")
        print(to_json(listed if runs is None else listed | {"runs": took_part}))
        return
    table = Table(box=None, pad_edge=False)
    for column in ("client", "name", "state", "valid until", "fingerprint"):
        table.add_column(column, justify="right" if column == "client" else "left")
    for number, client in enumerate(registry.clients):
        state = "expired" if client.state == "invited" and client_registry.has_expired(client) else client.state
        until = f"{client.expires:%Y-%m-%d} ({max(0, days_left(client.expires)):.0f} days)"
        table.add_row(str(number), client.name, state, until, f"{client.fingerprint[:16]}...")
    out_console.print(f"federation `{registry.federation}`, {', '.join(registry.addresses)}", markup=False)
    out_console.print(
        table if registry.clients else f"no clients yet: quorate federation invite {quote_path(folder)} NAME"
    )
    for secret in registry.secrets:
        validity = "withdrawn" if secret.state == "revoked" else f"valid until {secret.expires:%Y-%m-%d}"
        write_output(f"shared secret `{secret.name}`, for {secret.members} workers at a time: {validity}")
    if runs is not None:
        write_output(
            f"\nruns in {runs} with this federation:" if took_part else f"\nno run in {runs} belongs to this federation"
        )
    for each in took_part:
        names = {str(number): f"`{client.name}`" for number, client in enumerate(registry.clients)}
        rounds = [f"{names.get(client, client)} ({count})" for client, count in each["rounds"].items()]
        write_output(f"{each['run']}, id {each['id']}: accepted updates of {', '.join(rounds) or 'nobody'}")


def _format_fingerprint(fingerprint: str) -> str:
    """Split a fingerprint into groups of eight characters."""
    return " ".join(fingerprint[start : start + 8] for start in range(0, len(fingerprint), 8))


def write_output(text: str) -> None:
    """Print a line to standard output, without interpreting markup."""
    out_console.print(text, markup=False)
