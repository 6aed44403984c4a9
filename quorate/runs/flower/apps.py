"""A federated recipe as Flower's ServerApp and ClientApp, with the same server's program and clients as other engines.

The server writes the same run folder as other engines. Flower can't resume a run; another one of its runs with the same
folder continues from the last commit, and with the replies accepted since.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from flwr.app import Message
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from quorate.core.errors import QuorateError, RunError
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines.flower.client import FlowerClient
from quorate.engines.flower.messages import read_rules
from quorate.engines.flower.nodes import NodeLimits
from quorate.engines.flower.server import FlowerServer
from quorate.engines.grpc.client_runtime import ClientRuntime, _wrap_exception
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.trace import Trace
from quorate.federated import InMemoryReply, Request
from quorate.federated.auditing.audits import require_data
from quorate.federated.client import ClientTask, make_client
from quorate.federated.statistics.catalog import trains_model
from quorate.federated.validation.remote_evaluation import compare
from quorate.runs import run_folder
from quorate.runs.federation.agreement import (
    _expect_untrained_weights,
    _identify_untrained_weights,
    base_model_fingerprints,
    fingerprints,
    list_differences,
    require_common_scale,
)
from quorate.runs.federation.client import load_client_secrets
from quorate.runs.federation.common_task import require_settled
from quorate.runs.federation.encryption_handshake import add_library
from quorate.runs.federation.encryption_library import describe_fallback, require_library
from quorate.runs.federation.exit_gate import OPEN_GATE, _choose_gate
from quorate.runs.federation.handshake import (
    load_federated_training,
    log_to_stderr,
    reply_limits,
    request_limits,
    require_federated,
)
from quorate.runs.federation.own_results import keep_metric
from quorate.runs.federation.rounds import open_round_records
from quorate.runs.finishing import FINISHING
from quorate.runs.open_run import OpenRun
from quorate.runs.preparation import RemoteClient, RemoteServer, prepare_party
from quorate.runs.privacy_ledger import with_own_budget
from quorate.runs.recipe.recipe import Recipe, load
from quorate.runs.trackers import VARIABLE
from quorate.runs.trackers.selection import use_trackers
from quorate.runs.validation import refuse_study
from quorate.training.training import Training

ENGINE = "flower"
HOMES = Path("~/.quorate/flower")


def server_app(recipe: Path) -> Any:
    """Return the ServerApp of a recipe.

    The run's configuration holds `out`, the run's folder on the SuperLink's machine, and optionally `data`, the folder
    of data sets on that machine; the server needs the test data. Trackers are named by `QUORATE_TRACK` on that machine,
    not by the configuration, which whoever submits the app writes.
    """
    app = ServerApp()

    @app.main()  # type: ignore[untyped-decorator]
    def main(grid: Any, context: Any) -> None:
        """Run the recipe's server on a Flower grid, in the run folder `out`, and log the test metrics."""
        out = Path(str(context.run_config.get("out", ""))).expanduser()
        if not out.is_absolute():
            raise RunError(
                f"`out` must be the absolute path of the run folder; got `{out}`",
                "--run-config 'out=\"/srv/runs/first\"'",
            )
        with use_trackers(os.environ.get(VARIABLE)):
            result = serve(out, load(recipe, is_stored=True), grid, _data_folder(context.run_config))
        log_to_stderr(f"test loss {result['loss']}, accuracy {result['accuracy']}; run: {out}")

    return app


def client_app(recipe: Path) -> Any:
    """Return the ClientApp of a recipe.

    A node's configuration holds `partition-id`, the client's number, and optionally `num-partitions`, if the node has
    the data of all clients and is to use only its own part; `data`, the folder of data sets; and `home`, the folder for
    the client's state.
    """
    app = ClientApp()

    @app.query()  # type: ignore[untyped-decorator]
    def identify(message: Any, context: Any) -> Any:
        """Answer the server's Flower query with the identification of this node's client."""
        return _reply(load(recipe, is_stored=True), FlowerClient.identify, message, context)

    @app.train()  # type: ignore[untyped-decorator]
    def handle(message: Any, context: Any) -> Any:
        """Pass a Flower training message to this node's Quorate client, and return the reply."""
        return _reply(load(recipe, is_stored=True), FlowerClient.handle, message, context)

    return app


def _reply(recipe: Recipe, answer: Callable[[FlowerClient, Any], Any], message: Any, context: Any) -> Any:
    """Load a node's client, and return its reply. Flower sends the text of any exception to the server."""
    gate = _choose_gate(recipe)
    try:
        recipe = replace(recipe, run_rules=read_rules(message.content))
        return Message(answer(build_flower_client(recipe, context.node_config), message.content), reply_to=message)
    except (Exception, SystemExit) as error:
        if gate is OPEN_GATE:
            raise
        logging.getLogger(__name__).exception("this client has failed")
        text = gate.release_error(_wrap_exception(error))
    # Outside the handler, the error has no context, which Flower's simulation would send as part of a traceback.
    raise RunError(text)


def _explain_with_hint(error: QuorateError) -> str:
    """Return what the server of an unprotected run learns of an error."""
    return error.public_problem or str(error)


def _data_folder(config: Mapping[str, Any]) -> Path | None:
    """Return the data folder from the Flower config, otherwise from `QUORATE_DATA`, or None."""
    data = str(config.get("data", "")) or os.environ.get("QUORATE_DATA", "")
    return Path(data).expanduser() if data else None


def build_flower_client(recipe: Recipe, node: Mapping[str, Any]) -> FlowerClient:
    """Build the Quorate client for a Flower node.

    Args:
        node: the node's configuration; see `client_app`.

    Raises:
        QuorateError: if the recipe, the data or the configuration has an error.
    """
    require_federated(recipe)
    refuse_study(recipe, "on Flower")
    torch.set_num_threads(1)
    data, number, count = _data_folder(node), node.get("partition-id"), node.get("num-partitions")
    for name, value, least in (("partition-id", number, 0), ("num-partitions", 1 if count is None else count, 1)):
        if not isinstance(value, int) or isinstance(value, bool) or value < least:
            raise RunError(
                f"a node's `{name}` must be a whole number, at least {least}; got {value!r}",
                '--node-config "partition-id=0 num-partitions=2"',
            )
    assert isinstance(number, int)
    if count is None:
        require_settled(recipe)
        training, place = load_federated_training(recipe, data), 0
    elif number < count:
        training = recipe.poisoned(Training(recipe.task(data), recipe.partition, count, Rand(recipe.seed)))
        place = number
    else:
        raise RunError(f"there is no part {number} of {count}", f"partition-id=0 .. partition-id={count - 1}")
    require_common_scale(training.task, recipe)
    exchange = recipe.attacked(recipe.exchange, recipe.workers)
    home, shard = Path(str(node.get("home") or HOMES)).expanduser(), training.shards[place]
    prepare_party(recipe, training, RemoteClient(shard), log_to_stderr)
    if training.own_code is not None:
        training.own_code.use_secret_randomness(log_to_stderr)
    secrets = load_client_secrets(recipe, home / f"client-{number}")
    participants = None if secrets is None else secrets.participant
    clients = make_client(recipe.program, training, exchange, recipe.workers, participants)

    def handle(memory: Tree, request: Request) -> tuple[Tree, InMemoryReply]:
        """Run a request under the client's own privacy budget, and return its new state and the reply."""
        with with_own_budget(exchange, recipe, number, home / f"client-{number}") as charged:
            next_memory, reply = replace(clients, uplink=charged)(ClientTask(number, memory, request, shard))
        return next_memory, keep_metric(reply, clients, log_to_stderr)

    facts = {"samples": float(clients.samples(number, shard)), **base_model_fingerprints(training.base_model)}
    facts |= fingerprints(recipe) | _identify_untrained_weights(training)
    gate = _choose_gate(recipe)
    explain = _explain_with_hint if gate is OPEN_GATE else gate.release_error
    runtime = ClientRuntime(handle, request_limits(clients), recipe.rules, facts, explain=explain)
    runtime = add_library(runtime, recipe, clients, log_to_stderr)
    return FlowerClient(number, runtime if secrets is None else replace(runtime, enter=secrets.use_run_vault), home)


def serve(
    where: Path,
    recipe: Recipe,
    grid: Any,
    data: Path | None = None,
    log: Callable[[str], None] = log_to_stderr,
    poll: float = 0.2,
) -> dict[str, Any]:
    """Run a federation's server on a Flower grid until training ends, or resume the run that the folder holds.

    Args:
        where: the run's folder.
        grid: Flower's `Grid`.
        data: the folder of data sets; the server needs the test data.
        log: callback that receives each event as a line of text.
        poll: seconds between two polls for replies.

    Returns:
        The run's result; see `quorate.runs.run.simulate`.

    Raises:
        QuorateError: if the recipe, the data or the task has an error, or too few clients are left; the folder is kept,
            and the run can be resumed.
    """
    require_federated(recipe)
    refuse_study(recipe, "on Flower")
    if not trains_model(recipe.program.keywords):
        name = recipe.tables["program"]["name"]
        raise RunError(f"`{name}` does not run on Flower", "quorate federation serve RECIPE")
    torch.set_num_threads(1)
    recipe = run_folder.with_original_loading(recipe, where)
    require_library(recipe)
    for warning in describe_fallback(recipe):
        log(warning)
    training = load_federated_training(recipe, data)
    require_common_scale(training.task, recipe)
    facts = prepare_party(recipe, training, RemoteServer(is_new=not (where / "run.json").exists()), log)
    if recipe.program.keywords.get("audits") and not recipe.plan(recipe.workers).replicated_data:
        require_data(training, recipe.workers)
    if (where / "run.json").exists():
        _require_same_recipe(where, recipe)
        if run_folder.is_over(where):
            return run_folder.recorded_result(where)
    else:
        run_folder.create(where, recipe, ENGINE, recipe.workers, data, facts | {"batching": "exact"})
    with run_folder.hold_while_running(where, {"data": str(data.resolve()) if data else None}):
        return _serve(
            OpenRun(where, recipe, recipe.workers, lambda: training, log=log, finishing=FINISHING), grid, poll
        )


def _require_same_recipe(where: Path, recipe: Recipe) -> None:
    """Raise `RunError` unless the folder holds a Flower run of the same recipe."""
    engine = run_folder.read(where)["engine"]
    differ = list_differences(run_folder.read_run_recipe(where), recipe)
    if engine != ENGINE or differ:
        what = f"of another recipe; it differs in {', '.join(differ)}" if differ else f"of another kind (`{engine}`)"
        raise RunError(f"`{where}` holds a run {what}", "name another folder by `out`")


def _serve(run: OpenRun, grid: Any, poll: float) -> dict[str, Any]:
    """Run the training rounds and the comparison on a Flower grid, and return the run's result."""
    recipe, where, size, trace = run.recipe, run.where, run.size, Trace(run.size + 1)
    with closing(ServerStore(where / "federation")) as store:
        run_folder.update(where, {"id": store.run})
        last, exchange = store.checkpoint(), recipe.attacked(recipe.exchange, size)
        resumed = None if last is None else last.to_run_checkpoint()
        settings = recipe.record.model_copy(update={"checkpoint": 0})  # the store has them
        with open_round_records(run, exchange, trace, resumed, settings=settings) as rounds:
            clients, records = rounds.clients, rounds.records
            expected = base_model_fingerprints(clients.training.base_model, of_server=True)
            expected |= fingerprints(recipe) | _expect_untrained_weights(clients.training)
            server = FlowerServer(
                grid,
                store,
                NodeLimits(recipe.rules, reply_limits(clients), recipe.federation, expected),
                size,
                recorder=records.recorder,
                trace=trace,
                round_log=rounds.log,
                facts=records.record.facts,
                clock=0.0 if last is None else float(last.facts.get("clock", 0.0)),
                log=run.log,
                poll=poll,
            )
            parameters = server.run(rounds.program)
            rounds.end(parameters)
            rounds._record_last_score(server)
            traffic = trace.summary()
            if recipe.comparison.clients:
                compared = server.run(lambda server: compare(server, clients, parameters, recipe.comparison, where))
                if compared is not None:
                    rounds.compare(compared)
                store.discard_replies()
            return records.result(traffic)
