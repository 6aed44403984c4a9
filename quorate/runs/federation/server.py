"""The server of a federated recipe, with a control port for operators.

It writes the same run folder as a simulation; the state that it needs after a crash is in `federation/`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from quorate.core.errors import RunError, Stopped
from quorate.core.files import quote_path
from quorate.core.memory import release_freed_memory
from quorate.engines.grpc.auditor_protocol import METHOD as AUDIT
from quorate.engines.grpc.auditor_sessions import AuditorSessions
from quorate.engines.grpc.control_plane import ControlHandlers
from quorate.engines.grpc.questions import Answer
from quorate.engines.grpc.server import FederationServer, inform_absent_clients
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.servicer import grpc_server
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.trace import Trace
from quorate.federated.auditing.audits import require_data
from quorate.federated.statistics.stored_answers import ANSWERS
from quorate.federated.validation.comparison import COMPARING
from quorate.federated.validation.remote_evaluation import compare, send_model
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.agreement import (
    WAITING,
    _expect_untrained_weights,
    base_model_fingerprints,
    column_fingerprints,
    describe_test_data,
    fingerprints_and_limits,
    list_differences,
    require_common_scale,
)
from quorate.runs.federation.auditor_keys import has_auditors, list_auditors
from quorate.runs.federation.checks.description import describe_weak_settings
from quorate.runs.federation.checks.stopping_measure import require_client_measure
from quorate.runs.federation.common_task import (
    agree_as_server,
    agreed_task_settings,
    is_settled,
    make_settled_answer,
)
from quorate.runs.federation.encryption_handshake import describe_library
from quorate.runs.federation.encryption_library import require_library
from quorate.runs.federation.handshake import (
    Log,
    load_federated_training,
    log_to_stderr,
    reply_limits,
    require_federated,
)
from quorate.runs.federation.operators import ENGINE, Ports, _disconnect_revoked, control_port, listening_log
from quorate.runs.federation.rounds import open_round_records
from quorate.runs.federation.server_weights import (
    identify_evaluated_weights,
    offer_weights,
    require_same_weights,
)
from quorate.runs.federation.study import conduct_study, has_study, record_study
from quorate.runs.federation.withheld_measures import align_comparison
from quorate.runs.finishing import FINISHING
from quorate.runs.initial_parameters import InitialParameters
from quorate.runs.memory.shortage import warn_of_shortage
from quorate.runs.model.continuing import inherit_settings
from quorate.runs.open_run import OpenRun
from quorate.runs.preparation import RemoteServer, prepare_party
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.runs.validation import trains_folds
from quorate.runs.validation.site_names import name_sites_in_errors

Companion = Callable[[FederationServer], AbstractAsyncContextManager[object]]


def serve(
    recipe: Recipe,
    identity: ServerIdentity,
    where: Path,
    data: Path | None = None,
    ports: Ports | None = None,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
    *,
    companion: Companion | None = None,
    partitioned: bool = False,
) -> dict[str, Any]:
    """Run a federation's server until training ends or a signal arrives; see `serve_with_control_port`."""
    return run_until_signal(
        serve_with_control_port(
            recipe, identity, where, data, ports, progress, log, companion=companion, partitioned=partitioned
        )
    )


async def serve_with_control_port(
    recipe: Recipe,
    identity: ServerIdentity,
    where: Path,
    data: Path | None = None,
    ports: Ports | None = None,
    progress: Progress | None = None,
    log: Log = log_to_stderr,
    *,
    companion: Companion | None = None,
    partitioned: bool = False,
) -> dict[str, Any]:
    """Run a federation's server with a control port until training ends, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        progress: callback that receives the completed rounds, the last evaluation, and the bytes `sent` and `received`
            by clients.
        log: callback that receives each event as a line of text.
        companion: factory of a context that is active while clients are served, in addition to the control port.
        partitioned: see `run_server`.

    Returns:
        The run's result; see `quorate.runs.run.simulate`.

    Raises:
        Stopped: if an operator has stopped the run.
        QuorateError: see `run_server`.
    """
    ports = ports or Ports()
    address, _ = ports.resolve_addresses(identity)
    running: list[FederationServer] = []

    def stop() -> None:
        running[0].stop("an operator has stopped the server")

    @asynccontextmanager
    async def open_control_port(server: FederationServer) -> AsyncIterator[None]:
        """Serve the operators' control port, and run the optional companion, while the context is open."""
        running.append(server)
        handlers = ControlHandlers(server.status, stop)
        end_revoked = partial(_disconnect_revoked, server.sessions, identity)
        async with (
            control_port(where, identity, ports, handlers, end_revoked, log, {"federated": True}, companion is None),
            companion(server) if companion is not None else nullcontext(),
        ):
            yield

    def round_done(round: int, measures: dict[str, float]) -> None:
        """Report a completed round to `progress`, with the bytes that clients have sent and received."""
        if progress is not None:
            status = running[0].status()
            progress(round, measures | {"sent": float(status.bytes_up), "received": float(status.bytes_down)})

    try:
        return await run_server(
            where,
            recipe,
            identity,
            address,
            data=data,
            progress=round_done,
            log=log,
            companion=open_control_port,
            on_listening=listening_log(identity, address, log),
            partitioned=partitioned,
        )
    except Stopped as error:
        raise Stopped(error.problem, f"quorate resume {quote_path(where)}") from error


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
    partitioned: bool = False,
    answer: Answer | None = None,
) -> dict[str, Any]:
    """Run a federation's server until training ends, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        identity: the server's certificates, and the clients that it authenticates.
        address: HOST:PORT for clients; port 0 takes a free one.
        data: the folder of data sets; the server needs the test data.
        progress: callback that receives the completed rounds and the last evaluation.
        log: callback that receives each event as a line of text.
        companion: factory of a context that is active while clients are served, e.g. a control port.
        on_listening: callback that receives the port once the server listens.
        partitioned: whether `data` holds the clients' own data, partitioned by the recipe, so that the server can audit
            replies.
        answer: the answer for clients that ask for the agreed task settings; None: derive it from the recipe.

    Returns:
        The run's result; see `quorate.runs.run.simulate`. For an already finished run, it is returned once the clients
        have been notified.

    Raises:
        Stopped: if the run is stopped.
        QuorateError: if the recipe, the data or the task has an error, or too few clients are left; the folder is kept,
            and the run can be resumed.
    """
    require_federated(recipe)
    if has_auditors(recipe):
        list_auditors(recipe)  # or say now that the recipe names none
    if not is_settled(recipe) and not (where / "run.json").exists():
        recipe = recipe.with_task(agreed_task_settings(inherit_settings(recipe)))
        recipe._require_stored_encoding()
    differences = list[str]()
    if not is_settled(recipe):
        if (where / "run.json").exists():
            recipe = recipe.with_task(agreed_task_settings(run_folder.read_run_recipe(where)))
        else:
            recipe, address = await agree_as_server(
                run_server, recipe, identity, address, log, on_listening, differences.append
            )
            on_listening = _ignore_port
    if (where / "run.json").exists():
        recipe = run_folder.with_original_loading(recipe, where)
        require_same_recipe(where, recipe)
        if run_folder.is_over(where):
            with run_folder.lock_folder(where):
                await notify_absent_clients(where, recipe, identity, address, log, on_listening)
            return run_folder.recorded_result(where)
    require_library(recipe)
    if recipe.availability is not None:
        log("[availability] is ignored: it applies to simulated clients only")
    for warning in describe_weak_settings(recipe):
        log(warning)
    audited = bool(recipe.program.keywords.get("audits")) and not recipe.plan(recipe.workers).replicated_data
    audited = audited and not has_auditors(recipe)
    training = load_federated_training(recipe, data, recipe.workers if partitioned and audited else None)
    require_common_scale(training.task, recipe)
    require_client_measure(recipe, training)
    facts = prepare_party(recipe, training, RemoteServer(is_new=not (where / "run.json").exists()), log)
    for warning in warn_of_shortage(recipe, recipe.workers, training, "server"):
        log(warning)
    if audited:
        require_data(training, recipe.workers)
    if not (where / "run.json").exists():
        if differences:
            facts |= {key: [*facts.get(key, ()), *differences] for key in ("data_notes", "data_warnings")}
        run_folder.create(where, recipe, ENGINE, recipe.workers, data, facts | {"batching": "exact"})
    with run_folder.hold_while_running(where, {"data": str(data.resolve()) if data else None}):
        run = OpenRun(where, recipe, recipe.workers, lambda: training, progress, log, finishing=FINISHING)
        initial = InitialParameters(training, where)
        return await _serve(
            run, identity, address, companion, on_listening, answer or make_settled_answer(recipe), initial
        )


def _ignore_port(port: int) -> None:
    """Do nothing: the port was already reported while the clients agreed on their columns."""


async def notify_absent_clients(
    where: Path,
    recipe: Recipe,
    identity: ServerIdentity,
    address: str,
    log: Log,
    on_listening: Callable[[int], None] = lambda port: None,
    *,
    started_again: bool = False,
) -> None:
    """Tell clients that missed the end of a run that it has finished; see `inform_absent_clients`."""
    rules = SessionRules("", recipe.rules, lambda kind: {}, recipe.federation, log, fingerprints_and_limits(recipe))
    store, measures = where / "federation", metrics_for_clients(run_folder.recorded_result(where))
    await inform_absent_clients(
        store,
        recipe.workers,
        rules,
        identity,
        address,
        measures,
        on_listening,
        started_again=started_again,
        streams=offer_weights(recipe, identity),
    )


def _without_timeouts(recipe: Recipe) -> Recipe:
    """Return the recipe without the server's timeouts, which may change when a run is resumed."""
    program = {key: each for key, each in recipe.tables["program"].items() if key not in WAITING}
    return replace(recipe, tables={**recipe.tables, "program": program})


def metrics_for_clients(result: Mapping[str, Any]) -> dict[str, float | None]:
    """Return the metrics of a run's result that are sent to the clients: accuracy and loss."""
    return {"accuracy": result["accuracy"], "loss": result["loss"]}


def require_same_recipe(where: Path, recipe: Recipe) -> None:
    """Refuse to resume a run with another recipe.

    Raises:
        RunError: naming the settings that differ.
    """
    facts = run_folder.read(where)
    if facts["engine"] != ENGINE:
        raise RunError(f"`{where}` holds a run of another kind (`{facts['engine']}`)", "name another folder with --out")
    differ = list_differences(_without_timeouts(run_folder.read_run_recipe(where)), _without_timeouts(recipe))
    if differ:
        raise RunError(
            f"`{where}` holds a run of another recipe; it differs in {', '.join(differ)}",
            "name another folder with --out, or resume with the recipe.toml in the folder",
        )


async def _train_folds(run: OpenRun, server: FederationServer, names: Mapping[int, str]) -> None:
    """Run the validation folds of [study] that have not finished yet."""
    from quorate.runs.validation.federation import FederatedFolds

    folds = FederatedFolds(run.recipe, run.where, names)
    for fold in folds.list_untrained():
        await server.run(partial(folds.train, run=run, fold=fold, saves_rounds=True))


async def _serve(
    run: OpenRun,
    identity: ServerIdentity,
    address: str,
    companion: Companion | None,
    on_listening: Callable[[int], None],
    answer: Answer | None,
    initial: InitialParameters,
) -> dict[str, Any]:
    """Serve the clients over gRPC through training, comparison and study, and return the run's result."""
    recipe, where, size, trace = run.recipe, run.where, run.size, Trace(run.size + 1)
    server: FederationServer | None = None

    def report_evaluation(step: int, measures: dict[str, float]) -> None:
        """Pass evaluation metrics to the server and to the run's progress callback."""
        if server is not None:
            server.record_accuracy(measures)
        if run.progress is not None:
            run.progress(step, measures)

    ledger = None if run_folder.read(where).get("here") else identity.folder
    with closing(ServerStore(where / "federation", identity.registry.registrations)) as store:
        run_folder.update(where, {"id": store.run})
        require_same_weights(recipe, where)
        checkpoint = store.checkpoint()
        facts: Mapping[str, Any] = {} if checkpoint is None else checkpoint.facts
        exchange, resumed = (
            recipe.attacked(recipe.exchange, size),
            None if checkpoint is None else checkpoint.to_run_checkpoint(),
        )
        settings = recipe.record.model_copy(update={"checkpoint": 0})  # the store has them
        more: dict[str, Any] = {"progress": report_evaluation, "settings": settings, "initial": initial}
        with open_round_records(run, exchange, trace, resumed, ledger, **more) as rounds:
            clients, records = rounds.clients, rounds.records
            agreed = (
                fingerprints_and_limits(recipe)
                | column_fingerprints(run.training.task)
                | identify_evaluated_weights(recipe)
            )
            agreed |= base_model_fingerprints(clients.training.base_model, of_server=True) | describe_library(recipe)
            agreed |= _expect_untrained_weights(clients.training)
            data = describe_test_data(run.training.task, recipe)
            rules = SessionRules(
                store.run,
                recipe.rules,
                reply_limits(clients),
                recipe.federation,
                run.log,
                agreed,
                data,
                answer,
            )
            server = FederationServer(
                store,
                rules,
                size,
                recorder=records.recorder,
                trace=trace,
                round_log=rounds.log,
                facts=records.record.facts,
                clock=float(facts.get("clock", 0.0)),
                violations=facts.get("offences"),
                rounds=recipe.program.keywords.get("rounds", recipe.steps),
                samples=facts.get("samples"),
            )
            auditors = None
            if clients.openings is not None:
                tolerance, patience = clients.openings.tolerance, recipe.program.keywords["patience"]
                named, settled = list_auditors(recipe), agreed_task_settings(recipe)
                server.auditors = auditors = AuditorSessions(
                    server, identity, rules, named, tolerance, patience, settled
                )
            streams = offer_weights(recipe, identity)
            if auditors is not None:
                streams[AUDIT] = auditors.serve
            async with grpc_server(server.sessions, identity, rules, address, streams) as port:
                on_listening(port)
                async with AsyncExitStack() as active:
                    if auditors is not None:
                        active.callback(auditors.close)
                    if companion is not None:
                        await active.enter_async_context(companion(server))
                    names = {number: each.name for number, each in enumerate(identity.registry.clients)}
                    with name_sites_in_errors(names):
                        parameters = rounds.unpack(await server.run(rounds.program), identity)
                    rounds.end(parameters)
                    rounds._record_last_score(server)
                    traffic = trace.summary()
                    names |= {number: each.name for number, each in enumerate(identity.registry.clients)}  # later ones
                    if trains_folds(recipe):  # before open requests are dropped: a fold may have been interrupted
                        await _train_folds(run, server, names)
                    server.end_training()
                    if not (clients.trains or recipe._evaluates_model):
                        done, seconds = records.record.steps, recipe.comparison.patience
                        await server.run(lambda node: send_model(node, parameters, done, seconds))
                        store.discard_replies()
                    compared = None
                    if recipe.compares_clients:
                        run.log(COMPARING)
                        compared = await server.run(
                            lambda node: compare(node, clients, parameters, recipe.comparison, where)
                        )
                        store.discard_replies()
                    if has_study(recipe, clients, is_simulated=False):
                        study = await server.run(
                            lambda node: conduct_study(node, recipe, clients, parameters, where, names)
                        )
                        record_study(where, study)
                    if compared is not None:
                        rounds.compare(align_comparison(compared, clients, where))
                    store.erase_notes(ANSWERS)
                    release_freed_memory()  # the buffers of the rounds, before the diagnosis reads the initial model
                    result = records.result(traffic)
                    if auditors is not None:
                        await auditors.end_run()
                    await server.end_run(metrics_for_clients(result))
                    return result
