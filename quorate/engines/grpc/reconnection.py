"""The loop in which a gRPC client connects to its server, and reconnects until the run is finished."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NamedTuple

import grpc

from quorate.core.errors import RunError
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.broadcast import CorruptedChunk
from quorate.engines.grpc.connection import ServerUnreachable, describe_connection_error, invalid_certificate_error
from quorate.engines.grpc.renewal import while_renewing
from quorate.network.channels import back_off, is_certificate_mismatch
from quorate.network.frames import MalformedMessage
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.outage_log import OutageLog

_CONNECTION_ERRORS = (
    ServerUnreachable,
    CorruptedChunk,
    MalformedMessage,
    grpc.RpcError,
    grpc.aio.BaseError,
    asyncio.InvalidStateError,  # gRPC raises it for a write to a stream that has ended
    TimeoutError,
)


class RetryLimits(NamedTuple):
    """How long and how often a client tries to reconnect.

    Args:
        give_up: The seconds without contact after which the client stops; None: never.
        longest_pause: The most seconds between two attempts.
        hint: The hint of the error with which the client stops.
    """

    give_up: float | None
    longest_pause: float
    hint: str


class ReconnectingClient[T](ABC):
    """A client that tries its server's addresses in turn, with exponential back-off.

    A subclass sets `_last_contact` whenever it hears from the server, which resets the back-off and the timeout.
    """

    def __init__(self, identity: ClientIdentity, settings: FederationSettings, log: Callable[[str], None]) -> None:
        self._identity = identity
        self._settings = settings
        self._log = log
        self._last_contact = time.monotonic()

    async def _stay_connected(self, give_up: float | None) -> T:
        """Return the result of the connection on which the run finishes, and keep the certificate valid meanwhile.

        Raises:
            RunError: if the server's certificate is invalid, or the server stays unreachable for too long.
        """
        return await while_renewing(self._connect_with_retries(give_up), self._identity, self._settings, self._log)

    async def _connect_with_retries(self, give_up: float | None) -> T:
        attempt = 0
        outages = OutageLog(self._log)
        self._last_contact = time.monotonic()
        while True:
            await self._wait_for_active_hours()
            contact_before = self._last_contact
            addresses = self._identity.addresses
            reasons = list[str]()
            for address in addresses:
                try:
                    return await self._connect(address)
                except _CONNECTION_ERRORS as error:
                    reasons.append(f"{address}: {self._describe_failure(error)}")
                self._raise_own_error(has_tried_all=len(reasons) == len(addresses))
            if not self._is_in_active_hours():
                continue
            reason = reasons[-1]
            if not self._was_welcomed() and all(map(is_certificate_mismatch, reasons)):
                raise invalid_certificate_error(self._identity, reason)
            attempt += 1
            if self._last_contact > contact_before:
                attempt = 0
            limits = self._choose_retry_limits(give_up)
            outages.record_failure(reason, self._last_contact, limits.give_up)
            if attempt == 1 and not self._was_welcomed():
                self._explain_missing_server()
            seconds = time.monotonic() - self._last_contact
            if limits.give_up is not None and seconds >= limits.give_up:
                raise RunError(f"the server has been unreachable for {seconds:.0f} seconds ({reason})", limits.hint)
            await back_off(attempt, self._settings.reconnect, limits.longest_pause)

    @abstractmethod
    async def _connect(self, address: str) -> T:
        """Open a stream, and process messages until the run is finished."""

    @abstractmethod
    def _was_welcomed(self) -> bool:
        """Return whether a server has ever accepted this process."""

    def _describe_failure(self, error: BaseException) -> str:
        """Return the reason for a failed connection, for the log."""
        return describe_connection_error(error)

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        """Return the limits for the current outage, given the user's `--give-up`."""
        return RetryLimits(give_up, self._settings.reconnect_most, "a larger --give-up")

    def _raise_own_error(self, has_tried_all: bool) -> None:  # noqa: B027
        """After an address has failed, raise an error of this client that makes further attempts pointless."""

    def _explain_missing_server(self) -> None:  # noqa: B027
        """Log advice after the very first attempt has failed."""

    def _is_in_active_hours(self) -> bool:
        """Return whether the client wants to be connected now; otherwise a lost connection is no outage."""
        return True

    async def _wait_for_active_hours(self) -> None:  # noqa: B027
        """Sleep until the client wants to be connected."""
