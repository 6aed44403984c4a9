"""Automatic certificate renewal: before expiry, a client requests a new one over its authenticated connection.

A server with the authority's key signs it. Where that key is kept elsewhere, the client is told what to type; see also
`quorate.runs.federation.reminders`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import grpc
from pydantic import BaseModel, ConfigDict, ValidationError

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.protocol import SERVICE
from quorate.network.background import start_task
from quorate.network.channels import call_once
from quorate.network.identity import expiry, provisioning, x509
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity, manual_renewal_hint
from quorate.network.identity.expiry import Reminders

METHOD = "Renew"
_BYTES = 1 << 16  # of a request, at most
_TIMEOUT = 10.0  # seconds for an answer
_INTERVAL = 3600.0  # maximum seconds between two expiry checks
_LOOKS = 100  # minimum number of expiry checks during a certificate's validity


class Renewal(BaseModel):
    """The server's reply to a request for a new certificate.

    Args:
        certificate: the new certificate, as PEM; "" if none was issued.
        why: the reason why no certificate was issued.
    """

    model_config = ConfigDict(extra="ignore", frozen=True)

    certificate: str = ""
    why: str = ""


def handler(identity: ServerIdentity) -> Any:
    """Return gRPC's handler of requests for new certificates."""

    async def renew(data: bytes, context: Any) -> bytes:
        """Issue a new certificate to the calling client, and return it, or the reason for refusal, as JSON."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            if len(data) > _BYTES:
                raise RunError("the request is too long")
            issued = await asyncio.to_thread(provisioning.renew_client, identity.folder, pem, data)
            renewal = Renewal(certificate=issued.decode())
        except QuorateError as error:
            renewal = Renewal(why=error.problem)
        return renewal.model_dump_json().encode()

    return grpc.unary_unary_rpc_method_handler(renew)


async def while_renewing[T](
    main: Coroutine[Any, Any, T], identity: ClientIdentity, settings: FederationSettings, log: Callable[[str], None]
) -> T:
    """Await a coroutine and return its result, keeping the client's certificate valid meanwhile; see `keep_valid`."""
    renewing = start_task(keep_valid(identity, settings, log), "certificate renewal", log)
    try:
        return await main
    finally:
        renewing.cancel()


async def keep_valid(identity: ClientIdentity, settings: FederationSettings, log: Callable[[str], None]) -> None:
    """Renew a client's certificate whenever renewal is due; runs until it is cancelled.

    Args:
        log: callback that receives each event as a line of text.
    """
    reminders = Reminders()
    if identity.bundle is None:
        return
    how = manual_renewal_hint(identity.bundle, identity.name)
    while True:
        expires, validity = x509.expires(identity.cert), x509.validity(identity.cert)
        due, why = expiry.due_reminder(expires, validity), ""
        if due:
            why = await _renew(identity, settings)
            if x509.expires(identity.cert) > expires:
                renewed = expiry.describe_expiry(x509.expires(identity.cert))
                log(f"the certificate of `{identity.name}` is renewed: it {renewed}")
        if (why or due == 0) and reminders.is_new(identity.name, due):
            reason = f" and can't be renewed by the server: {why}" if why else ""
            log(Problem(f"the certificate of `{identity.name}` {expiry.describe_expiry(expires)}{reason}; {how}"))
        await asyncio.sleep(min(_INTERVAL, validity * 86_400 / _LOOKS))


async def _renew(identity: ClientIdentity, settings: FederationSettings) -> str:
    """Request and install a new certificate; return the reason for a refusal, or "" on success or if unreachable."""
    request = x509.request(identity.key).certificate
    for address in identity.addresses:
        try:
            data = await call_once(identity, address, settings, f"/{SERVICE}/{METHOD}", request, _TIMEOUT)
            renewal = Renewal.model_validate_json(data)
            if renewal.certificate:
                identity.renew(renewal.certificate.encode())
            return renewal.why
        except ValidationError:
            return "its answer is invalid"
        except QuorateError as error:
            return error.problem
        except grpc.aio.AioRpcError:
            continue
    return ""
