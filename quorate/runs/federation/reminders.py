"""Reminds the operator of a federation's server of expiring certificates, and of the commands that renew them."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.core.files import quote_path
from quorate.core.log import Problem
from quorate.network.identity import expiry, x509
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.identity.expiry import Reminders
from quorate.runs.federation.handshake import Log

INTERVAL = 3600.0
"""Seconds between two checks of the certificates."""


def remind(identity: ServerIdentity, reminders: Reminders, invited: bool, log: Log) -> None:
    """Log a reminder 30 and 7 days before a certificate expires, and after it has expired.

    Args:
        reminders: the record of the reminders already given.
        invited: whether the clients were invited, so that the operator renews certificates that they can't renew
            themselves.
    """
    for line in _due_reminders(identity, reminders, invited):
        log(Problem(line))


def _due_reminders(identity: ServerIdentity, reminders: Reminders, invited: bool) -> Iterator[str]:
    """Return the reminders that are due and were not given yet."""
    signs, folder = (identity.folder / "ca.key").exists(), quote_path(identity.folder)
    where = "" if signs else "on the machine that has `ca.key`, "
    copied = "" if signs else ", and copy `federation.json` to this server"
    own = min((identity.cert, identity.control.cert), key=x509.expires)
    if reminders.is_new(None, expiry.due_reminder(x509.expires(own), x509.validity(own))):
        described = expiry.describe_expiry(x509.expires(own))
        yield f"this server's certificate {described}: {where}type `quorate federation renew {folder}`; then restart it"
    for number, client in enumerate(identity.registry.clients if invited else ()):
        due = expiry.due_reminder(client.expires)
        if client.state == "revoked" or (signs and due):  # the client renews it when it connects
            continue
        if reminders.is_new(number, due):
            renewal = f"{where}type `quorate federation invite {folder} {client.name} --renew`{copied}"
            yield f"the certificate of client `{client.name}` {expiry.describe_expiry(client.expires)}: {renewal}"
