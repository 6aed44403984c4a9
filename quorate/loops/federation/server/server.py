"""The server of loops: its run folder, its ports, and its result."""

from __future__ import annotations

import asyncio
import datetime
import math
import signal
import sqlite3
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

from quorate.core.errors import RunError, Stopped
from quorate.core.files import quote_path, write_json
from quorate.core.memory import keep_freed_memory
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import branch, leaf
from quorate.core.version import VERSION
from quorate.engines.grpc.control_plane import ClientStatus, ControlHandlers, Status
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.server.rounds import Rounds
from quorate.loops.federation.server.steering import change_length
from quorate.loops.federation.server.storage import STORE, Saved, read_run
from quorate.loops.federation.wire import TIMEOUTS
from quorate.network.background import start_task
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.programs.common.status import describe_work
from quorate.runs import run_folder
from quorate.runs.federation.handshake import Log
from quorate.runs.federation.operators import ENGINE, Ports, control_port, listening_log, with_registry
from quorate.runs.trackers.selection import track_run

_LATER_WORKERS = 16  # that are expected besides those that are invited at the start
_STATUS_SECONDS = 10.0
_AFTER_END = {"asked": "waiting", "sending": "waiting", "away": "ended"}  # the states of workers

Show = Callable[[Callable[[], Status]], AbstractContextManager[object]]
"""Returns a context that shows the run, given a function that returns its status in any thread."""


def serve(
    identity: ServerIdentity,
    where: Path,
    ports: Ports,
    log: Log,
    steps: int | None = None,
    show: Show = nullcontext,
    is_named: bool = True,
) -> dict[str, Any]:
    """Serve workers until their training ends, and return the result; a run in the folder is continued.

    Args:
        steps: A new length for the run in the folder.
        is_named: See `RunIdentity`.

    Raises:
        Stopped: If an operator has stopped the server.
        RunError: If the folder holds another kind of run, or can't be written to.
    """
    keep_freed_memory()  # each round allocates the same buffers
    if not (where / "run.json").exists():
        _create_folder(where)
    if run_folder.read(where)["recipe"] is not None:
        raise RunError(f"`{where}` holds the run of a recipe", "give that recipe, or name another folder with --out")
    with run_folder.lock_folder(where), closing(ServerStore(where / STORE)) as store:
        if steps is not None:
            change_length(store, where, steps, log)
        run_folder.update(where, {"id": store.run, "status": "running", "error": None})
        with track_run(where):
            _serve_and_record(partial(_serve, store, identity, where, ports, log, show, is_named), where)
    return run_folder.recorded_result(where)


def describe_end(where: Path, steps: int) -> str:
    """Return the last line about a run that has finished after some steps."""
    model = where / run_folder.parameters_name(0)
    saved = read_run(where / STORE)  # the result lacks the clock
    if saved is not None and saved.record.early_end:
        return f"{saved.record.early_end}. The model of that step is in {model}"
    if saved is None or not saved.record.scripts.clock:
        return f"the run is finished after {steps} steps: {model}"
    return f"finished: {describe_work(saved.record.scripts.clock)}, in {steps} steps; the model is in {model}"


def _serve_and_record(main: Callable[[], Coroutine[Any, Any, None]], where: Path) -> None:
    """Run the server, and note in its folder why it has ended early."""
    try:
        try:
            run_until_signal(main())
        except (OSError, sqlite3.Error) as error:
            raise RunError(
                f"the server can't write to `{where}`: {error}",
                "make room there, and start it again; running workers bring back the newest model",
            ) from error
    except (Stopped, KeyboardInterrupt) as error:
        if not run_folder.is_over(where):
            run_folder.record_stopped(where, error)
            raise
    except Exception as error:
        with suppress(OSError):
            run_folder.record_failed(where, error)
        raise


def _create_folder(where: Path) -> None:
    run_folder.reserve_folder(where, "")
    started = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
    facts = {"quorate": VERSION, "engine": ENGINE, "workers": 0, "started": started, "status": "running"}
    write_json(where / "run.json", facts | dict.fromkeys(("recipe", "recipe_folder", "data", "result")))


async def _serve(
    store: ServerStore, identity: ServerIdentity, where: Path, ports: Ports, log: Log, show: Show, is_named: bool = True
) -> None:
    def stop() -> None:
        rounds.stopped = Stopped("an operator has stopped the server", f"quorate resume {quote_path(where)}")

    async def describe() -> Status:
        return with_registry(_describe_status(rounds, store.run), where, identity)

    def query() -> Status:
        return asyncio.run_coroutine_threadsafe(describe(), loop).result(_STATUS_SECONDS)

    loop = asyncio.get_running_loop()
    rounds = Rounds(where, store, identity, log)
    rounds.run.is_named = is_named
    connections = rounds.connections
    address, _ = ports.resolve_addresses(identity)
    size = len(identity.registry.clients) + _LATER_WORKERS
    handlers = ControlHandlers(partial(_describe_status, rounds, store.run), stop)
    questions = connections.refuse_question
    async with (
        listening(connections.serve, size, identity, TIMEOUTS, address, questions, may_grow=True) as port,
        control_port(where, identity, ports, handlers, connections.disconnect_revoked, log),
    ):
        listening_log(identity, address, log)(port)
        timeouts = start_task(connections.disconnect_silent(), "client timeouts", log)
        try:
            with show(query), _on_ctrl_c(stop):
                await _train(rounds, where, log)
        finally:
            timeouts.cancel()
            if rounds.stopped is not None:
                connections.announce_stop()
            await rounds.close()
            if rounds.stopped is not None:
                rounds.run.end()
            await connections.wait_for_streams()


@contextmanager
def _on_ctrl_c(action: Callable[[], None]) -> Iterator[None]:
    """Take Ctrl-C for an operator's stop. SIGTERM is none, since a machine also gets that when it is taken back."""
    previous = signal.getsignal(signal.SIGINT)
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle(number: int, frame: FrameType | None) -> None:
        action()
        previous(number, frame)

    signal.signal(signal.SIGINT, handle)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


async def _train(rounds: Rounds, where: Path, log: Log) -> None:
    await rounds.train()
    assert rounds.saved is not None
    await asyncio.to_thread(_write_result, rounds.saved, where)
    rounds.run.end()
    log(
        f"the training has ended, and the model is in `{where}`; absent workers have {TIMEOUTS.reconnect_grace:g}"
        " seconds to get it, and the server records what scripts log until they leave their `with`"
    )
    await rounds.deliver_last_model()


def _describe_status(rounds: Rounds, run: str) -> Status:
    clients = tuple(_describe_worker(rounds, each) for each in rounds.connections.describe())
    state = "running" if rounds.stopped is None else "stopping"
    training = rounds.progress.describe_run()
    if rounds.saved is None:
        return Status(run, state, 0, None, 0.0, None, None, clients, training=training)
    record = rounds.saved.record
    total = None
    seconds_left = None
    if training.steps is not None and training.step:
        steps_left = training.steps - training.step
        total = record.version + math.ceil(steps_left / record.pace.period)
        if training.steps_per_second:
            seconds_left = steps_left / training.steps_per_second
    if record.is_over:
        state = "over"
        seconds_left = 0.0
    seconds = rounds.progress.seconds
    return Status(run, state, record.version, total, seconds, seconds_left, None, clients, training=training)


def _describe_worker(rounds: Rounds, client: ClientStatus) -> ClientStatus:
    training = rounds.progress.describe_worker(client.name)
    state = client.state
    if state == "never seen" and training is not None:  # an earlier server has seen it
        state = "away"
    if rounds.saved is not None and rounds.saved.record.is_over:
        state = _AFTER_END.get(state, state)
    return replace(client, state=state, training=training)


def _write_result(saved: Saved, where: Path) -> None:
    model = branch(saved.state, "model")
    write_tensors(where / run_folder.parameters_name(0), saved.setup.make_state_dict(model))
    result = {
        "steps": saved.record.step,
        "rounds": saved.record.version,
        "clock_seconds": saved.seconds,
        "parameters_sha256": run_folder.sha256(leaf(model, "parameters")),
        "run": str(where),
    }
    if saved.record.early_end:
        result["early_end"] = saved.record.early_end
    run_folder.update(where, {"status": "finished", "result": result})
