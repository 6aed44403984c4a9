"""The connection to the next tier: a request either gets exactly one answer in time, or raises `Unavailable`.

A broken connection is tried once more with the same id, under which the next tier keeps its answer. After that, and
after a time-out, the link counts as down, and requests fail at once until a thread in the background reaches the tier
again. After a time-out, there is a pause, too, which doubles until a request is answered: the tier may answer empty
messages, and yet be too slow. gRPC over mutual TLS, with a client's bundle of a federation.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import grpc
from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Message, size_in_bytes
from quorate.network.background import start_thread
from quorate.network.channels import is_certificate_mismatch, open_channel
from quorate.network.frames import unframe
from quorate.network.identity.credentials import ClientIdentity
from quorate.serving.tiers.answer import Answer
from quorate.serving.tiers.protocol import (
    DESCRIBE,
    MAX_SAMPLES,
    PREDICT,
    SERVICE,
    ActivationsHeader,
    AnswerHeader,
    Description,
    channel_options,
    model_mismatch,
    output_message,
    pack,
    unpack,
)

_FINAL = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.FAILED_PRECONDITION)
_PING_TIMEOUT = 5.0  # seconds
_SMOOTHING = 0.2  # weight of the latest round trip in the mean
_MOST_PAUSE = 30.0  # seconds
_RECONNECT = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.min_reconnect_backoff_ms", 1000)]
_MOST_BACKOFF = [("grpc.max_reconnect_backoff_ms", 2000)]


class Unavailable(RunError):
    """The next tier has not answered, so this tier has to compute the result itself."""


class LinkState(NamedTuple):
    """The state of a link.

    Args:
        up: whether the next tier has answered the latest attempt.
        round_trip: moving average of the seconds for a ping and its answer; None if there was none.
        problem: why the link is down; "" if it is up.
    """

    up: bool
    round_trip: float | None
    problem: str


class Link:
    """A connection to the next tier, which threads may share.

    Args:
        identity: this tier's identity from the bundle; its addresses are tried in order.
        model: SHA-256 of the parameters.
        timeout: seconds after which a request fails.
        log: receives a line when the link breaks, and when it is back.
        interval: seconds between two pings, which measure the round trip.
        limit: bytes of activations in a message; see `quorate.serving.tiers.protocol.activation_limit`.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        model: str,
        timeout: float,
        log: Callable[[str], None] = lambda text: None,
        interval: float = 1.0,
        limit: int = 1 << 28,
    ) -> None:
        """Open a gRPC channel to each address of the next tier, with messages limited to `limit` bytes."""
        self._identity, self._model, self._timeout, self._log = identity, model, timeout, log
        self._interval, self._lock, self._stop = interval, threading.Lock(), threading.Event()
        self._state = LinkState(False, None, "not connected yet")
        self._limit = limit
        options = [*channel_options(limit), *_RECONNECT, *_MOST_BACKOFF]
        self._channels = [open_channel(identity, address, options, blocking=True) for address in identity.addresses]
        self._current, self._pause, self._paused_until = 0, 0.0, 0.0
        self._watcher: threading.Thread | None = None

    @property
    def state(self) -> LinkState:
        """The state of the link."""
        return self._state

    def open(self) -> None:
        """Connect to the next tier; if it can't be reached, attempts continue in the background.

        Raises:
            QuorateError: if it refuses this tier, or serves another model.
        """
        self._ping(first=True)
        self._watcher = start_thread(self._ping_periodically, "link to the next tier", self._log)

    def close(self) -> None:
        """Close the connection; requests under way fail."""
        self._stop.set()
        for channel in self._channels:
            channel.close()
        if self._watcher is not None:
            self._watcher.join()

    def compute(
        self, start: str, codec: str | None, samples: int, messages: dict[str, Message], output: Tensor
    ) -> Answer:
        """Send activations to the next tier, and return its answer.

        Args:
            start: name of the first unit that the next tier computes.
            codec: name of the codec with which the messages are encoded.
            output: a tensor with the shape and dtype of the expected output.

        Raises:
            Unavailable: if there is no answer in time.
        """
        if not self._state.up:
            raise Unavailable(self._state.problem)
        size = size_in_bytes(tuple(part for message in messages.values() for part in message))
        if samples > MAX_SAMPLES or size > self._limit:
            most = f"{MAX_SAMPLES} samples and {self._limit >> 20} MiB of activations"
            raise Unavailable(
                f"{samples} samples with {size >> 20} MiB of activations are too many: a message holds {most}",
                "a smaller --batch, or smaller requests",
            )
        id = secrets.token_hex(16)
        header = ActivationsHeader(id=id, model=self._model, start=start, samples=samples, codec=codec, tensors=())
        request, until = pack(header, messages), time.monotonic() + self._timeout
        try:
            reply = self._call(PREDICT, request, until)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise self._handle_failure(error) from error
            try:
                reply = self._call(PREDICT, request, until)
            except grpc.RpcError as again:
                raise self._handle_failure(again) from again
        try:
            answer, content = unframe(reply, (AnswerHeader,))
            assert isinstance(answer, AnswerHeader)
            if answer.id != id:
                raise Unavailable("the next tier has answered another request")
            if len(answer.places) != samples:
                raise RunError(f"{len(answer.places)} answers, not {samples}")
            self._pause = 0.0
            return Answer(unpack(answer.tensors, content, output_message(output))["output"][0], answer.places)
        except QuorateError as error:
            raise Unavailable(f"the next tier has sent {error.problem}") from error

    def _call(self, method: str, request: bytes, until: float) -> bytes:
        """Call a gRPC method at the current address, with the deadline `until`, and return the raw reply."""
        call: Any = self._channels[self._current].unary_unary(f"/{SERVICE}/{method}")
        return bytes(call(request, timeout=max(0.001, until - time.monotonic())))

    def _handle_failure(self, error: Any) -> Unavailable:
        """Convert a failed call into `Unavailable`.

        The link is marked as down if the tier is unreachable, is late or refuses.
        """
        reason = _describe_rpc_error(error)
        if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED and self._state.up:
            self._pause = min(_MOST_PAUSE, max(self._interval, 2 * self._pause))
            self._paused_until = time.monotonic() + self._pause
        if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, *_FINAL):
            self._set_state(LinkState(False, self._state.round_trip, reason))
        return Unavailable(reason)

    def _set_state(self, state: LinkState) -> None:
        """Replace the link's state, and log when the link goes down or comes back up."""
        with self._lock:
            before, self._state = self._state, state
        if before.up and not state.up and not self._stop.is_set():
            self._log(f"the next tier does not answer ({state.problem}); this one computes everything itself")
        if state.up and not before.up:
            self._log("connected to the next tier")

    def _ping_periodically(self) -> None:
        while not self._stop.wait(self._interval):
            with suppress(QuorateError, ValueError):  # a closed channel's
                self._ping()

    def _ping(self, first: bool = False) -> None:
        """Ping the current address, then the others if it does not answer, and update the link's state."""
        reasons, foreign = list[str](), True
        for _ in self._channels:
            began = time.monotonic()
            try:
                reply = self._call(DESCRIBE, b"", began + _PING_TIMEOUT)
            except grpc.RpcError as error:
                reason = _describe_rpc_error(error)
                if first and error.code() in _FINAL:
                    raise RunError(f"the next tier rejects `{self._identity.name}`: {reason}") from error
                foreign = foreign and is_certificate_mismatch(str(error.details()))
                reasons.append(f"{self._identity.addresses[self._current]}: {reason}")
                self._current = (self._current + 1) % len(self._channels)
                continue
            self._handle_ping_reply(reply, time.monotonic() - began, first)
            return
        if first and foreign:
            raise RunError(
                f"the next tier's certificate is not valid for federation `{self._identity.federation}`",
                "ask its operator for a new invitation, and check this machine's clock",
            )
        self._set_state(LinkState(False, self._state.round_trip, reasons[0]))
        if first:
            self._log(f"no connection to {reasons[0]}; until there is one, this tier computes everything itself")

    def _handle_ping_reply(self, reply: bytes, seconds: float, first: bool) -> None:
        """Check the model named in a ping's reply, and update the link's state and mean round trip."""
        header, _ = unframe(reply, (Description,))
        assert isinstance(header, Description)
        problem = model_mismatch(header.model, self._model)
        if problem is not None:
            self._set_state(LinkState(False, None, problem))
            if first:
                raise RunError(problem)
            return
        if time.monotonic() < self._paused_until:
            return
        mean = self._state.round_trip
        mean = seconds if mean is None or not self._state.up else mean + _SMOOTHING * (seconds - mean)
        self._set_state(LinkState(True, mean, ""))


def _describe_rpc_error(error: Any) -> str:
    code, details = error.code(), str(error.details())
    if code == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    if code == grpc.StatusCode.RESOURCE_EXHAUSTED:
        return f"it is busy: {details}"[:300]
    return details[:300] or str(code.name).lower()
