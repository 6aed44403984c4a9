"""The port at which a tier computes units for the tiers before it: gRPC over mutual TLS.

Each answer is cached briefly under its request's id, so that a request that is resent after a broken connection is not
computed twice.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, NamedTuple

import grpc

from quorate.core.errors import QuorateError, RunError
from quorate.network import secure_server
from quorate.network.frames import frame, unframe
from quorate.network.identity.credentials import ServerIdentity
from quorate.serving.tiers.activation_codec import ActivationCodec
from quorate.serving.tiers.answer import Answer, format_places
from quorate.serving.tiers.batching import Batcher, BatchSettings, Busy
from quorate.serving.tiers.latencies import Latencies
from quorate.serving.tiers.protocol import (
    CALLS,
    DESCRIBE,
    PREDICT,
    SERVICE,
    ActivationsHeader,
    AnswerHeader,
    Description,
    activation_limit,
    channel_options,
    model_mismatch,
    output_message,
    pack,
    unpack,
)
from quorate.serving.tiers.tier import Tier
from quorate.training.splitting.activations import Activations, activation_bytes

_KEPT = 128  # answers
_KEPT_BYTES = 1 << 26
_SECONDS = 60.0  # after which a request fails, whatever its sender allows
_THREADS = 32


class _Task(NamedTuple):
    activations: Activations
    start: int
    samples: int


class RecentAnswers:
    """A bounded cache of the latest answers, finished or in progress, by client and request id."""

    def __init__(self) -> None:
        self._lock, self._held = threading.Lock(), OrderedDict[tuple[int, str], Future[Answer]]()

    def get(self, key: tuple[int, str], compute: Callable[[], Future[Answer]]) -> Future[Answer]:
        """Return the cached future for a request, or call `compute` and cache its future on the first attempt."""
        with self._lock:
            answer = self._held.get(key)
            if answer is None:
                answer = self._held[key] = compute()
                while len(self._held) > _KEPT or sum(map(_answer_bytes, self._held.values())) > _KEPT_BYTES:
                    self._held.popitem(last=False)
            return answer


def _answer_bytes(future: Future[Answer]) -> int:
    """Return the size in bytes of a finished answer's output; 0 if it is pending or has failed."""
    done = future.done() and not future.cancelled() and future.exception() is None
    return activation_bytes(future.result().output) if done else 0


class TierPort:
    """The gRPC service through which a tier answers requests from the tiers before it.

    Args:
        model: SHA-256 of the parameters.
        seed: the run's seed.
        settings: queue settings; requests are computed one by one, so that no answer depends on other clients'
            requests.
    """

    def __init__(
        self,
        tier: Tier,
        model: str,
        seed: int,
        identity: ServerIdentity,
        latencies: Latencies,
        settings: BatchSettings,
    ) -> None:
        """Set up the service that answers earlier tiers, and start the threads that compute their requests."""
        self._tier, self._model, self._identity, self._latencies = tier, model, identity, latencies
        self._recent, self._limit = RecentAnswers(), activation_limit(tier.units)
        self._codec = lru_cache(32)(lambda name: ActivationCodec(name, seed))
        self.batcher = Batcher[_Task, Answer](self._compute, settings._replace(samples=1, wait=0.0))

    def _compute(self, tasks: Sequence[_Task]) -> list[Answer]:
        """Compute each task separately on this tier, and return the answers in order."""
        return [self._tier.compute(*task) for task in tasks]

    @contextmanager
    def listening(self, address: str) -> Iterator[int]:
        """Listen at HOST:PORT while the context lasts, and yield the port; port 0 takes a free one.

        Raises:
            RunError: if the server can't listen at the address.
        """
        methods = {
            PREDICT: grpc.unary_unary_rpc_method_handler(self._predict),
            DESCRIBE: grpc.unary_unary_rpc_method_handler(self._describe),
        }
        options = channel_options(self._limit)
        try:
            with secure_server.listening(
                address, self._identity, SERVICE, methods, options, threads=_THREADS, grace=0.5, calls=CALLS
            ) as port:
                yield port
        finally:
            self.batcher.close()

    def _authenticate_client(self, context: Any) -> int:
        """Return the calling client's number; abort the call if its certificate is not accepted."""
        certificate = context.auth_context().get("x509_pem_cert", (b"",))[0]
        try:
            return self._identity.authenticate_client(certificate)[0]
        except QuorateError as error:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
            raise

    def _describe(self, _: bytes, context: Any) -> bytes:
        """Answer a ping with this tier's name and its model's digest; gRPC calls this."""
        self._authenticate_client(context)
        return frame(Description(place=self._tier.name, model=self._model))

    def _predict(self, data: bytes, context: Any) -> bytes:
        """Compute the remaining units for the received activations, and return the framed answer; gRPC calls this."""
        client, began = self._authenticate_client(context), time.monotonic()
        try:
            header, content = unframe(data, (ActivationsHeader,))
            assert isinstance(header, ActivationsHeader)
            if problem := model_mismatch(self._model, header.model):
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, problem)
            answer = self._recent.get((client, header.id), lambda: self._decode_and_submit(header, content))
            output, places = answer.result(_SECONDS)
        except Busy as error:
            self._latencies.record_refusal()
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, error.problem)
            raise
        except FutureTimeout:
            self._latencies.record_failure()
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, f"it takes longer than {_SECONDS:.0f} seconds")
            raise
        except QuorateError as error:
            self._latencies.record_failure()
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, error.problem[:1000])
            raise
        self._latencies.record_answer(format_places(places), time.monotonic() - began)
        return pack(AnswerHeader(id=header.id, places=places, tensors=()), output_message(output))

    def _decode_and_submit(self, header: ActivationsHeader, content: memoryview) -> Future[Answer]:
        """Validate and decode a request's activations, queue them, and return the future for the answer."""
        units = self._tier.units
        start, codec = units.index(header.start), self._codec(header.codec)
        like = units.like(header.samples, start)
        if activation_bytes(like) > self._limit:
            raise RunError(
                f"{header.samples} samples are too many: their activations have {activation_bytes(like)} bytes"
            )
        messages = unpack(header.tensors, content, codec.emits(like, header.samples))
        activations = codec.decode(messages, like, header.samples)
        return self.batcher.submit(_Task(activations, start, header.samples))
