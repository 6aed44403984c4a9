"""The federation server for message-passing programs: it relays messages, runs the server rank, and records the run.

It writes the same run folder as a simulation, except for the trained parameters, which only the clients have.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, closing, nullcontext
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any

from quorate.core.errors import QuorateError, RunError, Stopped
from quorate.core.files import quote_path
from quorate.core.shared_state import FingerprintFile
from quorate.engines.grpc.control_plane import ControlHandlers
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.relay.node import RelayNode
from quorate.engines.grpc.relay.server import RelayServer
from quorate.engines.grpc.relay.servicer import RelayServicer
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.trace import Trace
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.agreement import (
    _expect_untrained_weights,
    base_model_fingerprints,
    column_fingerprints,
    describe_test_data,
    fingerprints,
    require_common_scale,
)
from quorate.runs.federation.common_task import make_settled_answer, require_settled
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.operators import ENGINE, Ports, control_port, listening_log
from quorate.runs.federation.relayed.rank_recorders import NoRecorder, ServerRecorder
from quorate.runs.federation.relayed.ranks import assign_ranks, require_registered, training_of_rank
from quorate.runs.federation.server import metrics_for_clients, require_same_recipe
from quorate.runs.open_run import OpenRun, build_program
from quorate.runs.preparation import RemoteServer, prepare_party
from quorate.runs.recipe.evaluation_interval import settle_evaluation_interval
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.training.prepared import PreparedTask

Companion = Callable[[RelayServer], AbstractAsyncContextManager[object]]


def serve(
    recipe: Recipe,
    identity: ServerIdentity,
    where: Path,
    data: Path | None = None,
    ports: Ports | None = None,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
) -> dict[str, Any]:
    """Run the relay server until training ends, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        progress: callback that receives the completed steps and the last evaluation.
        log: callback that receives each event as a line of text.

    Returns:
        The run's result; see `quorate.runs.run.simulate`.

    Raises:
        Stopped: if an operator has stopped the run.
        QuorateError: see `run_server`.
    """
    ports = ports or Ports()
    address, _ = ports.resolve_addresses(identity)

    def open_control_port(server: RelayServer) -> AbstractAsyncContextManager[None]:
        """Return a context that serves operators' status and stop requests, and disconnects revoked clients."""

        def stop() -> None:
            """End the relay server with a `Stopped` error that says how to resume the run."""
            server.fail(Stopped("an operator has stopped the server", f"quorate resume {quote_path(where)}"))

        handlers = ControlHandlers(server.status, stop)
        return control_port(where, identity, ports, handlers, partial(_end_revoked, server, identity), log)

    serving = run_server(
        where,
        recipe,
        identity,
        address,
        data=data,
        progress=progress,
        log=log,
        companion=open_control_port,
        on_listening=listening_log(identity, address, log),
    )
    return run_until_signal(serving)


def _end_revoked(server: RelayServer, identity: ServerIdentity) -> None:
    """Exclude clients that are revoked while the program runs."""
    for number, client in enumerate(identity.registry.clients[: server.ranks.clients]):
        if client.state == "revoked":
            server.drop_client(number, f"`{client.name}` is revoked")


async def run_server(
    where: Path,
    recipe: Recipe,
    identity: ServerIdentity,
    address: str,
    *,
    data: Path | None = None,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
    companion: Companion | None = None,
    on_listening: Callable[[int], None] = lambda port: None,
) -> dict[str, Any]:
    """Run the relay server until training ends, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        identity: the server's certificates, and the clients that it authenticates.
        address: HOST:PORT for clients; port 0 takes a free one.
        data: the folder of data sets; the server needs one sample, for the shapes of the model.
        progress: callback that receives the completed steps and the last evaluation.
        log: callback that receives each event as a line of text.
        companion: factory of a context that is active while clients are served, e.g. a control port.
        on_listening: callback that receives the port once the server listens.

    Returns:
        The run's result; see `quorate.runs.run.simulate`. It has no path of parameters, since only clients have them.
        For an already finished run, it is returned once the clients have been notified.

    Raises:
        Stopped: if the run is stopped.
        QuorateError: if the recipe, the data or the task has an error, or a client has left without which the program
            can't continue; the folder is kept, and the run can be resumed.
    """
    ranks = assign_ranks(recipe)
    require_registered(ranks, identity.registry, identity.folder)
    require_settled(recipe)
    recipe = run_folder.with_original_loading(recipe, where)
    task = recipe.task(data)
    require_common_scale(task, recipe)
    training = training_of_rank(recipe, task, [1] * ranks.clients)
    recipe = settle_evaluation_interval(recipe, task, ranks.clients)
    prepared = prepare_party(recipe, training, RemoteServer(is_new=not (where / "run.json").exists()), log)
    if (where / "run.json").exists():
        require_same_recipe(where, recipe)
        facts = run_folder.read(where)
        if facts["status"] == "finished":
            with run_folder.lock_folder(where):
                await notify_waiting_clients(where, recipe, identity, address, log, on_listening)
            return run_folder.recorded_result(where)
    else:
        run_folder.create(where, recipe, ENGINE, recipe.workers, data, prepared | {"id": token_hex(16)})
    with run_folder.hold_while_running(where, {"data": str(data.resolve()) if data else None}):
        name = run_folder.read(where)["id"]
        agreed = (
            fingerprints(recipe)
            | column_fingerprints(task)
            | base_model_fingerprints(training.base_model, of_server=True)
            | _expect_untrained_weights(training, whole=recipe.plan(recipe.workers).collective)
        )
        data_of, settings = describe_test_data(task, recipe), recipe.federation
        rules = SessionRules(name, recipe.rules, lambda kind: {}, settings, log, agreed, data_of)
        trace, run = Trace(ranks.size), OpenRun(where, recipe, ranks.size, lambda: training, progress, log)
        with closing(ServerRecorder(run, trace)) as recorder:
            server = RelayServer(ranks, identity, rules, recipe.record, recorder, trace, recipe.steps)
            serving = RelayServicer(server, identity, rules).serve
            answer = make_settled_answer(recipe)
            reply = None if answer is None else (lambda number, question: answer)
            async with listening(serving, ranks.clients, identity, settings, address, reply, log=log) as port:
                on_listening(port)
                async with companion(server) if companion is not None else nullcontext():
                    try:
                        start = await server.gather()
                        seen = await asyncio.to_thread(training_of_rank, recipe, task, start.samples)
                        program = partial(_start_hosted_rank, run, seen) if ranks.hosted else None
                        finished = await server.run(program)
                    except BaseException as error:
                        why = error.problem if isinstance(error, QuorateError) else "the server was stopped"
                        server.fail(RunError(why))
                        await server.abort(why)
                        raise
                    assert recorder.run is not None
                    recorder.run.end(finished.measures)
                    recorder.run.not_measured = finished.not_measured
                    result = recorder.run.write_result(recipe, finished.sha256, finished.measures, trace.summary())
                    await server.end(metrics_for_clients(result))
                    return result


async def notify_waiting_clients(
    where: Path,
    recipe: Recipe,
    identity: ServerIdentity,
    address: str,
    log: Log,
    on_listening: Callable[[int], None] = lambda port: None,
) -> None:
    """Tell waiting clients that the run has finished, for `reconnect_grace` seconds or until all have connected."""
    ranks, facts = assign_ranks(recipe), run_folder.read(where)
    settings, prints = recipe.federation, fingerprints(recipe)
    rules = SessionRules(facts["id"], recipe.rules, lambda kind: {}, settings, log, prints)
    server = RelayServer(ranks, identity, rules, recipe.record, NoRecorder(), Trace(ranks.size))
    async with listening(
        RelayServicer(server, identity, rules).serve, ranks.clients, identity, settings, address
    ) as port:
        on_listening(port)
        log(f"the run is finished; clients that connect within {settings.reconnect_grace:g} seconds are informed of it")
        await server.end(metrics_for_clients(run_folder.recorded_result(where)), settings.reconnect_grace)


def _start_hosted_rank(run: OpenRun, training: PreparedTask, node: RelayNode) -> Coroutine[Any, Any, Any]:
    """Return the coroutine of the rank that runs in the server's process."""
    if run.recipe._has_own_program:
        node._fingerprints = FingerprintFile(run.where)
    return build_program(run.recipe, run.size, training)(node)
