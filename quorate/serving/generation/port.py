"""The port on which a leader accepts the machines that compute blocks for it: gRPC over mutual TLS."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import grpc

from quorate.core.errors import QuorateError
from quorate.network import secure_server
from quorate.network.background import start_thread
from quorate.network.frames import frame, unframe
from quorate.network.identity.credentials import ServerIdentity
from quorate.serving.generation.chain import Chain, Stage, Step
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
    frame_hidden_states,
    parse_hidden_states,
)

_MOST = 64  # machines at a time
_LOADING = 60.0  # seconds for which a machine may be silent while it loads its blocks


class _Connection:
    """The connection to one machine, which implements `Machine` for the chain."""

    def __init__(self) -> None:
        self.outgoing, self.last_message, self.has_joined = SimpleQueue[bytes | None](), time.monotonic(), False
        self.asked = dict[tuple[int, int], int]()
        """The number of rows of each answer that is due, by stage and step."""

    def compute(self, stage: Stage, step: Step, answers: bool) -> None:
        """Queue a step's hidden states for the remote machine, and note the expected answer if `answers`."""
        rows = tuple(tuple(each) for each in step.rows)
        header = Compute(number=step.number, begin=stage.begin, end=stage.end, rows=rows, answers=answers)  # type: ignore[arg-type]
        if answers:
            self.asked[stage.begin, step.number] = len(step.hidden)
        self.outgoing.put(frame_hidden_states(header, step.hidden))

    def forget(self, text: int) -> None:
        """Queue a message that tells the remote machine to drop a text's cached state."""
        self.outgoing.put(frame(Forget(text=text)))


class LeaderPort:
    """Accepts connections from worker machines, and attaches them to a `Chain`.

    Args:
        blocks: the blocks that each machine loads, by the name in its invitation.
        model: SHA-256 of the run's parameters.
        width: width of the hidden states.
        silence: seconds without a message after which a machine counts as lost.
    """

    def __init__(
        self,
        chain: Chain,
        blocks: Mapping[str, Sequence[int]],
        model: str,
        width: int,
        identity: ServerIdentity,
        silence: float = 1.0,
    ) -> None:
        """Configure, without opening it, the port at which worker machines join the leader's `chain`."""
        self._chain, self._blocks, self._model, self._width = chain, blocks, model, width
        self._identity, self._silence = identity, silence

    @contextmanager
    def listening(self, address: str) -> Iterator[int]:
        """Listen at HOST:PORT while the context lasts, and yield the port; port 0 takes a free one.

        Raises:
            RunError: if the server can't listen at the address.
        """
        methods = {METHOD: grpc.stream_stream_rpc_method_handler(self._serve_machine)}
        options = channel_options()
        with secure_server.listening(
            address, self._identity, SERVICE, methods, options, threads=_MOST, grace=0
        ) as port:
            yield port

    def _serve_machine(self, messages: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Serve one machine's stream: admit it, then yield the messages for it until the connection is lost."""
        name, blocks = self._admit(messages, context)
        connection = _Connection()
        connection.outgoing.put(frame(Hold(blocks=tuple(blocks))))
        start_thread(lambda: self._read_messages(name, connection, messages), f"messages from {name}")
        start_thread(lambda: self._run_heartbeat(connection, context), f"heartbeat to {name}")
        yield from iter(connection.outgoing.get, None)

    def _admit(self, messages: Iterator[bytes], context: Any) -> tuple[str, Sequence[int]]:
        """Authenticate a machine and check its model; return its name and blocks, or abort the call."""
        certificate = context.auth_context().get("x509_pem_cert", (b"",))[0]
        try:
            name = self._identity.authenticate_client(certificate)[1]
            header, _ = unframe(next(messages), (Hello,))
        except QuorateError as error:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
            raise
        assert isinstance(header, Hello)
        problem = None
        if header.model != self._model:
            problem = "it has a different model: copy the same run's folder to both machines"
        elif name not in self._blocks:
            problem = f"the placement has no tier `{name}`; its tiers are {', '.join(self._blocks)}"
        if problem is not None:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, problem)
        return name, self._blocks[name]

    def _read_messages(self, name: str, connection: _Connection, messages: Iterator[bytes]) -> None:
        """Pass a machine's messages on to the chain, and remove the machine when its stream ends."""
        try:
            for data in messages:
                connection.last_message = time.monotonic()
                header, content = unframe(data, (Computed, Alive, Hold))
                if isinstance(header, Hold):
                    connection.has_joined = True
                    self._chain.add_machine(name, connection)
                elif isinstance(header, Computed):
                    rows = connection.asked.pop((header.begin, header.number), 0)
                    hidden = parse_hidden_states(content, rows, self._width)
                    self._chain.record_answer(name, header.begin, header.number, hidden)
        except (grpc.RpcError, QuorateError):  # the connection has ended, or what it sends is invalid
            pass
        finally:
            self._chain.remove_machine(name, connection)
            connection.outgoing.put(None)

    def _run_heartbeat(self, connection: _Connection, context: Any) -> None:
        """Send heartbeats to a machine, and cancel its connection if it stays silent for too long."""
        while context.is_active():
            time.sleep(ALIVE_EVERY)
            connection.outgoing.put(frame(Alive()))
            silence = self._silence if connection.has_joined else _LOADING
            if time.monotonic() - connection.last_message > silence:
                context.cancel()
