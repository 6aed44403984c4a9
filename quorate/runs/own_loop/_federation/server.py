"""The server of loops: its run folder, its ports, and its result."""

from __future__ import annotations

import asyncio
import datetime
import math
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from quorate.core.errors import RunError, Stopped
from quorate.core.files import quote_path, write_json
from quorate.core.memory import keep_freed_memory
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import branch, leaf
from quorate.core.version import VERSION
from quorate.engines.grpc.control_plane import ControlHandlers, Status
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.server_storage import ServerStore
from quorate.network.background import start_task
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.handshake import Log
from quorate.runs.federation.operators import ENGINE, Ports, control_port, listening_log
from quorate.runs.own_loop._federation.rounds import Rounds
from quorate.runs.own_loop._federation.storage import Saved
from quorate.runs.own_loop._federation.wire import TIMEOUTS

_LATER_WORKERS = 16  # that the port has room for, besides those that are invited at the start


def serve(identity: ServerIdentity, where: Path, ports: Ports, log: Log) -> dict[str, Any]:
    """Serve workers until their training ends, and return the result; a run in the folder is continued.

    Raises:
        Stopped: If an operator has stopped the server.
        RunError: If the folder holds another kind of run.
    """
    keep_freed_memory()  # each round allocates the same buffers
    if not (where / "run.json").exists():
        _create_folder(where)
    if run_folder.read(where)["recipe"] is not None:
        raise RunError(f"`{where}` holds the run of a recipe", "give that recipe, or name another folder with --out")
    with run_folder.lock_folder(where), closing(ServerStore(where / "federation")) as store:
        run_folder.update(where, {"id": store.run, "status": "running", "error": None})
        try:
            run_until_signal(_serve(store, identity, where, ports, log))
        except (Stopped, KeyboardInterrupt) as error:
            if not run_folder.is_over(where):
                run_folder.record_stopped(where, error)
                raise
        except Exception as error:
            run_folder.record_failed(where, error)
            raise
    return run_folder.recorded_result(where)


def _create_folder(where: Path) -> None:
    run_folder.reserve_folder(where, "")
    started = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
    facts = {"quorate": VERSION, "engine": ENGINE, "workers": 0, "started": started, "status": "running"}
    write_json(where / "run.json", facts | dict.fromkeys(("recipe", "recipe_folder", "data", "result")))


async def _serve(store: ServerStore, identity: ServerIdentity, where: Path, ports: Ports, log: Log) -> None:
    def stop() -> None:
        rounds.stopped = Stopped("an operator has stopped the server", f"quorate resume {quote_path(where)}")

    rounds = Rounds(where, store, identity, log)
    connections = rounds.connections
    address, _ = ports.resolve_addresses(identity)
    size = len(identity.registry.clients) + _LATER_WORKERS
    handlers = ControlHandlers(partial(_describe_status, rounds, store.run), stop)
    async with (
        listening(connections.serve, size, identity, TIMEOUTS, address, connections.refuse_question) as port,
        control_port(where, identity, ports, handlers, connections.disconnect_revoked, log),
    ):
        listening_log(identity, address, log)(port)
        timeouts = start_task(connections.disconnect_silent(), "client timeouts", log)
        try:
            await rounds.train()
            assert rounds.saved is not None
            await asyncio.to_thread(_write_result, rounds.saved, where)
            log(f"the training has ended; absent workers have {TIMEOUTS.reconnect_grace:g} seconds to get the model")
            await rounds.deliver_last_model()
        finally:
            timeouts.cancel()
            await rounds.close()


def _describe_status(rounds: Rounds, run: str) -> Status:
    clients = rounds.connections.describe()
    state = "running" if rounds.stopped is None else "stopping"
    if rounds.saved is None:
        return Status(run, state, 0, None, 0.0, None, None, clients)
    setup, record, _, seconds = rounds.saved
    steps = setup.settings.steps
    total = None
    seconds_left = None
    if steps is not None and record.step:
        total = record.version + math.ceil((steps - record.step) / record.pace.period)
        seconds_left = seconds * (steps / record.step - 1)
    if record.is_over:
        state = "over"
    return Status(run, state, record.version, total, seconds, seconds_left, None, clients)


def _write_result(saved: Saved, where: Path) -> None:
    tensors = {name: leaf(branch(saved.state, "model"), name) for name in saved.setup.make_templates()}
    write_tensors(where / run_folder.parameters_name(0), saved.setup.split_by_name(tensors))
    result = {
        "steps": saved.record.step,
        "rounds": saved.record.version,
        "clock_seconds": saved.seconds,
        "parameters_sha256": run_folder.sha256(tensors["parameters"]),
        "run": str(where),
    }
    run_folder.update(where, {"status": "finished", "result": result})
