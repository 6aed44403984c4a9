"""A machine that computes some blocks of a language model for a leader, and reconnects whenever it is cut off."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from queue import SimpleQueue
from typing import Any

import grpc

from quorate.core.errors import RunError
from quorate.network.background import start_thread
from quorate.network.channels import open_channel
from quorate.network.frames import frame, unframe
from quorate.network.identity.credentials import ClientIdentity
from quorate.serving.generation.protocol import (
    ALIVE_EVERY,
    METHOD,
    SERVICE,
    Alive,
    Compute,
    Computed,
    Forget,
    Hello,
    Hold,
    channel_options,
    count_rows,
    frame_hidden_states,
    parse_hidden_states,
)
from quorate.tasks.language.generation import OneMachine
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Held, Rows

_AGAIN = 0.3  # seconds between two attempts to connect
_POLL = 0.05  # seconds between two looks at the connection's thread
_SILENT = 10.0  # seconds without a message, after which the leader counts as lost
_FINAL = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.FAILED_PRECONDITION)


class Worker:
    """Computes blocks for a leader.

    Args:
        identity: this machine's identity, from the leader's invitation.
        model: SHA-256 of the run's parameters.
        load: returns the model with some of its blocks.
        log: callback that receives a line when the connection is established, and when it breaks.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        model: str,
        load: Callable[[Held], LanguageModel],
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Configure a machine that computes language model blocks for a leader; `model` is the model's digest."""
        self._identity, self._digest, self._load, self._log = identity, model, load, log
        self._stop, self._last_message = threading.Event(), 0.0
        self._held = frozenset[int]()
        self._model: LanguageModel | None = None
        self._call: Any = None

    def close(self) -> None:
        """Make `run` return, and cancel the current connection."""
        self._stop.set()
        if self._call is not None:
            self._call.cancel()

    def run(self) -> None:
        """Connect to the leader and compute its requests, reconnecting as needed, until `close` is called.

        Raises:
            RunError: if the leader rejects this machine.
        """
        # A `KeyboardInterrupt` within gRPC's blocking calls can leave them waiting forever, so they get a thread.
        outcome = SimpleQueue[BaseException | None]()

        def work() -> None:
            try:
                self._stay_connected()
            except BaseException as error:
                outcome.put(error)
            else:
                outcome.put(None)

        thread = start_thread(work, "connection to the leader", self._log)
        try:
            while outcome.empty():
                time.sleep(_POLL)
        finally:
            self.close()
            thread.join(_SILENT)
        error = outcome.get()
        if error is not None:
            raise error

    def _stay_connected(self) -> None:
        logged = False
        while not self._stop.is_set():
            for address in self._identity.addresses:
                try:
                    self._serve(address)
                except grpc.RpcError as error:
                    reason: Any = error
                    if reason.code() in _FINAL:
                        raise RunError(f"the leader rejects `{self._identity.name}`: {reason.details()}") from error
                    if not logged and not self._stop.is_set():
                        self._log(f"no connection to {address}: {str(reason.details())[:200]}; trying again")
                    logged = not self._last_message
                    self._last_message = 0.0
            self._stop.wait(_AGAIN)

    def _serve(self, address: str) -> None:
        """Connect to the leader at one address, and compute its requests while the connection lasts."""
        outgoing, ended = SimpleQueue[bytes | None](), threading.Event()
        outgoing.put(frame(Hello(model=self._digest)))
        with open_channel(self._identity, address, channel_options(), blocking=True) as channel:
            self._call = channel.stream_stream(f"/{SERVICE}/{METHOD}")(iter(outgoing.get, None))
            beating = start_thread(partial(self._run_heartbeat, outgoing, ended, self._call), "heartbeat", self._log)
            try:
                self._handle_messages(self._call, outgoing, address)
            finally:
                ended.set()
                outgoing.put(None)
                beating.join()

    def _run_heartbeat(self, outgoing: SimpleQueue[bytes | None], ended: threading.Event, call: Any) -> None:
        """Send heartbeats to the leader, and cancel the connection if it stays silent for too long."""
        while not ended.wait(ALIVE_EVERY):
            outgoing.put(frame(Alive()))
            is_silent = self._last_message and time.monotonic() - self._last_message > _SILENT
            if is_silent or self._stop.is_set():
                call.cancel()

    def _handle_messages(self, messages: Iterator[bytes], outgoing: SimpleQueue[bytes | None], address: str) -> None:
        """Handle the leader's messages: load blocks, compute steps, and free the caches of finished texts."""
        texts = dict[int, OneMachine]()  # by the first block: a machine may have several parts of the model
        for data in messages:
            self._last_message = time.monotonic()
            header, content = unframe(data, (Compute, Forget, Alive, Hold))
            if isinstance(header, Hold):
                self._load_blocks(frozenset(header.blocks))
                self._log(f"connected to {address}, for which this machine has {len(header.blocks)} blocks")
                outgoing.put(frame(header))
            elif isinstance(header, Forget):
                for each in texts.values():
                    each.forget(header.text)
            elif isinstance(header, Compute):
                if self._model is None or not self._held.issuperset(range(header.begin, header.end)):
                    raise RunError(
                        f"the leader asks for blocks {header.begin} to {header.end - 1}, which this machine has not"
                        " loaded"
                    )
                x = parse_hidden_states(content, count_rows(header.rows), self._model.width)
                own = texts.setdefault(header.begin, OneMachine(self._model))
                found = own.compute(x, [Rows(*each) for each in header.rows], header.begin, header.end)
                if header.answers:
                    outgoing.put(frame_hidden_states(Computed(number=header.number, begin=header.begin), found))

    def _load_blocks(self, blocks: frozenset[int]) -> None:
        """Load the given blocks of the model, unless exactly these are loaded already."""
        if self._model is None or blocks != self._held:
            self._model = None  # frees its memory first
            self._model, self._held = self._load(Held(blocks, ends=False)), blocks
