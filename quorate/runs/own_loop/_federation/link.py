"""A worker's connection to the server. It runs in threads of its own, which also encode and decode."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import Tree
from quorate.engines.grpc import questions
from quorate.engines.grpc._reconnection import RetryLimits
from quorate.engines.grpc.client import FederationClient
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.protocol import RequestState
from quorate.federated import InMemoryReply, Request
from quorate.network.frames import MessageHeader, Spec
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.own_loop._federation.messages import (
    CONFIGURATION,
    DUE,
    HISTORY,
    MODEL,
    TIMEOUTS,
    UPDATE,
    Instruction,
    Introduction,
    Report,
    compute_crc,
    name_change,
)
from quorate.runs.own_loop._federation.setup import Setup

_POLL = 0.2  # seconds between two checks whether a request is still open
_FAREWELL = 10.0  # seconds for the server to learn that this worker has the last model


@dataclass
class Offer:
    """A version of the server's model, and the place for the update that answers it.

    Args:
        request: The id of the server's request.
        model: The flat parts of the model, read-only.
    """

    request: str
    version: int
    model: Mapping[str, Tensor]
    instruction: Instruction
    answer: tuple[dict[str, Tensor], Report] | None = None


class _Runtime(ClientRuntime):
    def select_limits(self, kind: str, specs: Sequence[Spec]) -> Mapping[str, Message]:
        """Allow any of the known messages, since a request holds only what this worker lacks."""
        names = {spec.name for spec in specs}
        return {name: each for name, each in self.limits(kind).items() if name in names}


class Link(FederationClient):
    """Passes the server's models to the training thread, and its updates back.

    Args:
        model: The flat parts of this worker's initial model.
        timeout: The seconds without a server after which to give up.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        setup: Setup,
        model: Mapping[str, Tensor],
        introduction: Introduction,
        timeout: float,
        log: Callable[[str], None],
    ) -> None:
        self._setup = setup
        self._model = model
        self._state = introduction
        self._facts = introduction.to_numbers()
        self._uplink, self._downlink = setup.settings.build_exchanges(setup.make_layout())
        self._codec_state = self._uplink.init(model["parameters"])
        templates = setup.make_templates()
        limits = dict.fromkeys(map(name_change, range(HISTORY)), self._downlink.emits(templates["parameters"]))
        limits |= {name: (each,) for name, each in templates.items()}
        self._home = tempfile.TemporaryDirectory(prefix="quorate-", ignore_cleanup_errors=True)
        runtime = _Runtime(self._handle, lambda kind: limits, CONFIGURATION, self._facts)
        super().__init__(identity, runtime, Path(self._home.name), TIMEOUTS, log)
        self._changed = threading.Condition()
        self._offer: Offer | None = None
        self._called = ""
        self._error: BaseException | None = None
        self._is_closed = False
        self._has_last_model = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run_link(timeout)), name="link", daemon=True)
        self._thread.start()

    # In the training thread.

    def take_offer(self, waits: bool) -> Offer | None:
        """Return the newest model that was not taken yet, or raise the error that has ended the connection."""
        with self._changed:
            self._changed.wait_for(lambda: not waits or self._offer or self._error)
            if self._offer is None and self._error is not None:
                raise self._error
            offer, self._offer = self._offer, None
            return offer

    def is_called(self, offer: Offer) -> bool:
        """Return whether the server wants the answer at once."""
        return self._called == offer.request

    def answer(self, offer: Offer, tensors: dict[str, Tensor], report: Report) -> None:
        """Start to send an update, whose tensor `UPDATE` is donated."""
        with self._changed:
            offer.answer = (tensors, report)
            self._changed.notify_all()

    def close(self) -> None:
        """Disconnect."""
        if self._has_last_model:
            self._thread.join(_FAREWELL)
        self._is_closed = True
        self._thread.join(_FAREWELL)
        self._home.cleanup()

    # On the event loop.

    async def _run_link(self, timeout: float) -> None:
        running = asyncio.create_task(self.run(timeout))
        while not (running.done() or self._is_closed or self._error):
            await asyncio.wait([running], timeout=_POLL)
        running.cancel()
        try:
            with suppress(asyncio.CancelledError):
                await running
            self._fail(RunError("the server has ended the run without sending its model"))
        except Exception as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    async def _connect(self, address: str) -> dict[str, float | None]:
        """Describe the training before each connection, since the server may be a new one."""
        question = questions.Question(own=(self._setup.model_dump(mode="json"),))
        answer = await questions.ask(self._identity, question, self._settings)
        if answer is not None and answer.state == "refused":
            raise RunError(
                f"the server refuses `{self._identity.name}`: {answer.why}",
                "use the same model and arguments on all workers; for a new run, start the server with another --out",
            )
        return await super()._connect(address)

    async def _dispatch_message(self, header: MessageHeader, content: memoryview) -> None:
        if isinstance(header, RequestState) and header.why == DUE:
            self._called = header.id
        else:
            await super()._dispatch_message(header, content)

    async def _report_failure(self, id: str, error: QuorateError, final: bool) -> None:
        """End the link at any failure, since the next request would fail alike."""
        await super()._report_failure(id, error, final=True)
        self._fail(error)

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        hint = "start the server, which also hands out the model of a finished run; or give a larger `timeout`"
        hint += ". One `with` is one whole run"
        return RetryLimits(give_up, self._settings.reconnect_most, hint)

    # In the thread that processes requests.

    def _handle(self, memory: Tree, request: Request) -> tuple[Tree, InMemoryReply]:
        instruction = Instruction.model_validate(request.numbers)
        messages: dict[str, Message] = {}
        report = Report()
        if request.kind == MODEL:
            messages = {name: (each,) for name, each in self._model.items()}
        elif instruction.process == self._state.process and self._apply_changes(request, instruction):
            report = Report(version=request.round)
            answer = self._wait_for_answer(Offer(self._request, request.round, self._model, instruction))
            if answer is not None:
                tensors, report = answer
                context = self._setup.settings.make_context(request.round, self._identity.number)
                messages[UPDATE], self._codec_state = self._uplink.encode(
                    tensors.pop(UPDATE), self._codec_state, context
                )
                messages |= {name: (each,) for name, each in tensors.items()}
        return memory, InMemoryReply(self._identity.number, request.round, messages, report.to_numbers(), request.kind)

    def _wait_for_answer(self, offer: Offer) -> tuple[dict[str, Tensor], Report] | None:
        """Pass a model to the training thread, and return its update; None if that is no longer needed."""
        with self._changed:
            self._offer = offer
            self._has_last_model = offer.instruction.is_last
            self._changed.notify_all()
            while offer.request and offer.request == self._request and threading.main_thread().is_alive():
                if offer.answer or self._has_last_model or self._error:
                    break
                self._changed.wait(_POLL)
            return offer.answer

    def _apply_changes(self, request: Request, instruction: Instruction) -> bool:
        """Bring the copy of the server's model up to date; return False if it needs the whole model."""
        self._require_same_training(request.round, instruction)
        model = {name: request.tensors.get(name, (each,))[0] for name, each in self._model.items()}
        if "parameters" not in request.tensors:
            for version in range(max(self._state.version, request.round - HISTORY, 0), request.round):
                message = request.tensors.get(name_change(version))
                if message is not None:
                    context = self._setup.settings.make_context(version)
                    change = self._downlink.decode(message, model["parameters"], context)
                    model["parameters"] = model["parameters"] - change
        if compute_crc(model) != instruction.checksum:
            self._log(Problem("this worker's copy of the model is not the server's, so it gets the whole model"))
            return False
        self._model = model
        known = instruction.model_dump(include={"training", "step", "checksum"})
        self._state = self._state.model_copy(update=known | {"version": request.round})
        self._facts.update(self._state.to_numbers())
        return True

    def _require_same_training(self, version: int, instruction: Instruction) -> None:
        """Save this worker's model and raise, if the server would replace it by an older or unrelated one."""
        own = self._state
        if own.version <= 0 or (instruction.training == own.training and version >= own.version):
            return
        path = Path(f"quorate-{own.training:x}-step-{own.step}.safetensors").resolve()
        write_tensors(path, self._setup.split_by_name(self._model))
        what = "an older state of this run" if instruction.training == own.training else "another run"
        raise RunError(
            f"the server's folder holds {what}, at step {instruction.step}, but this worker has step {own.step}",
            f"start the server with the run's own folder; if that is lost, begin a new run from the weights in {path}",
        )
