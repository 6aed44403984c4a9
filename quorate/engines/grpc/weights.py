"""Sends the file of a run's initial weights to clients, before they build their model.

A call with an empty request returns the file's SHA-256 and size. One with an offset streams the bytes from there on,
so that a broken download continues.
"""

from __future__ import annotations

import asyncio
import shutil
import struct
from pathlib import Path
from typing import Any

import grpc

from quorate.core.errors import Forbidden, QuorateError, RunError
from quorate.core.files import file_sha256
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.connection import ClientRejected, invalid_certificate_error
from quorate.engines.grpc.listener import Serve
from quorate.engines.grpc.protocol import SERVICE
from quorate.network.channels import (
    call_once,
    channel_options,
    is_certificate_mismatch,
    is_task_cancelled,
    open_channel,
)
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity

METHOD = "Weights"
_CALL = f"/{SERVICE}/{METHOD}"
_HEADER = struct.Struct(">32sQ")
_OFFSET = struct.Struct(">Q")
_PIECE = 1 << 18  # bytes
_TIMEOUT = 60.0  # seconds for one message


class NotOffered(Exception):
    """The server is there, but has no weights to send."""


def make_handler(identity: ServerIdentity, path: Path) -> Serve:
    """Return the handler that sends a file to the members of the federation."""
    size = path.stat().st_size
    header = _HEADER.pack(bytes.fromhex(file_sha256(path)), size)

    async def send(requests: object, context: Any) -> None:
        (certificate,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            identity.authenticate_client(certificate)
        except QuorateError as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
        request = await asyncio.wait_for(context.read(), _TIMEOUT)
        if not isinstance(request, bytes) or len(request) != _OFFSET.size:
            await context.write(header)
            return
        with path.open("rb") as file:
            file.seek(min(size, *_OFFSET.unpack(request)))
            while piece := file.read(_PIECE):
                await context.write(piece)

    return send


async def download(
    identity: ClientIdentity, settings: FederationSettings, folder: Path, expected: str | None
) -> Path | None:
    """Return the server's file in `folder`; None if the server can't be reached, or the connection breaks.

    Args:
        expected: The SHA-256 that the file must have; None: the one that the server states.

    Raises:
        NotOffered: If the server's current run has no weights.
        QuorateError: If the server rejects this client, or sends another file than it should.
    """
    for address in identity.addresses:
        try:
            return await _download_from(identity, address, settings, folder, expected)
        except TimeoutError:
            continue
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
        except grpc.aio.AioRpcError as error:
            details = str(error.details())
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise NotOffered from error
            if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                raise ClientRejected(f"the server rejects this client: {details[:300]!r}") from error
            if is_certificate_mismatch(details):
                raise invalid_certificate_error(identity, details[:300]) from error
    return None


async def _download_from(
    identity: ClientIdentity, address: str, settings: FederationSettings, folder: Path, expected: str | None
) -> Path:
    header = await call_once(identity, address, settings, _CALL, b"", _TIMEOUT)
    if len(header) != _HEADER.size:
        raise RunError("the server's description of its weights is invalid")
    digest, size = _HEADER.unpack(header)
    if expected not in (None, digest.hex()):
        raise Forbidden("the server has other weights than those that the recipe names", "submit the recipe again")
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{digest.hex()}.safetensors"
    with path.open("ab") as file:
        if size - file.tell() > shutil.disk_usage(folder).free / 2:
            raise RunError(f"the server's weights have {size:,} bytes, over half of the free disk space", "free some")
        async with open_channel(identity, address, channel_options(settings)) as channel:
            call = channel.unary_stream(_CALL)(_OFFSET.pack(file.tell()))
            while file.tell() <= size:
                async with asyncio.timeout(_TIMEOUT):
                    piece = await call.read()
                if not isinstance(piece, bytes):
                    break
                file.write(piece)
    if file_sha256(path) != digest.hex():
        path.unlink()
        raise RunError("the weights that have arrived don't have the SHA-256 that the server states", "join again")
    return path
