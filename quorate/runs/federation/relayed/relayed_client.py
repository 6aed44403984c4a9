"""Runs a federation client as one rank of a message-passing program, on the client's own data."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from quorate.core.devices import check_options, resolve_device
from quorate.core.errors import RecipeError, RunError
from quorate.core.log import Problem
from quorate.core.shared_state import FingerprintFile
from quorate.core.warning_kinds import SpeedLimit
from quorate.engines.grpc.relay.client import Participation, RelayClient
from quorate.engines.grpc.relay.node import RelayNode
from quorate.engines.grpc.relay.protocol import _RECOVERS, Finished
from quorate.engines.trace import Trace
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.outage_log import last_run_hint
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.devices import require_mps_support
from quorate.runs.federation.agreement import (
    NOT_COMPARED,
    _identify_untrained_weights,
    base_model_fingerprints,
    column_fingerprints,
    fingerprints,
    make_data_comparison,
    require_common_scale,
)
from quorate.runs.federation.common_task import require_settled
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.home import choose_recipe_home, private_home
from quorate.runs.federation.operators import ENGINE
from quorate.runs.federation.relayed.rank_recorders import ClientRecorder
from quorate.runs.federation.relayed.ranks import assign_ranks, select_client_shard, training_of_rank
from quorate.runs.federation.run_rules import follow_run_rules
from quorate.runs.model.signature_file import save_signature
from quorate.runs.open_run import build_program
from quorate.runs.preparation import RemoteClient, prepare_party
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.resuming.lost_checkpoints import _can_replace_ranks
from quorate.tasks import Task

_EXIT_SECONDS = 3.0  # in which a stopped program records its status, and releases its folder


def join(
    bundle: Path,
    recipe: Recipe,
    data: Path | None = None,
    part: tuple[int, int] | None = None,
    home: Path | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    *,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, float | None]:
    """Run a client until the run is finished; see `run_rank`."""
    identity = ClientIdentity.load(bundle)
    folder = choose_recipe_home(bundle, home)
    run = partial(run_rank, device=device, threads=threads)
    with private_home(folder):
        return run_until_signal(run(identity, recipe, folder, data=data, part=part, give_up=give_up, log=log))


async def run_rank(
    identity: ClientIdentity,
    recipe: Recipe,
    home: Path,
    *,
    data: Path | None = None,
    part: tuple[int, int] | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, float | None]:
    """Run a client's rank of the program; its folder below `home` becomes a run folder with the trained model.

    Args:
        identity: the client's identity; its number is its rank.
        home: a folder for the client's state; no other client may use it.
        data: the folder of data sets.
        part: (i, n): train only on shard i of n by the recipe's partition; None: on all data.
        give_up: seconds without contact with the server after which to stop, before the run has started; None: never.
        log: callback that receives each event as a line of text.
        device: where this client's model computes, as `--device`; None: on the CPU.
        threads: the number of PyTorch threads; None: 1, which gives results bit-identical to a simulation.

    Returns:
        The metrics of the final model.

    Raises:
        QuorateError: if the recipe or the data has an error, the server rejects this client, or the run has ended.
    """
    assign_ranks(recipe)
    if recipe.federation.hours is not None:
        name = recipe.tables["program"]["name"]
        raise RecipeError(
            f"`{name}` needs all clients until it ends, so a client can't be limited to certain `hours`",
            "leave out `hours`",
        )
    check_options(device, threads)
    if device == "mps":
        require_mps_support(recipe)
    if device is None and recipe.processes.device != "cpu":
        log(
            SpeedLimit(
                "computing on the CPU: in a federation, each site chooses its device with --device, not in [processes]"
            )
        )
    device, threads = resolve_device(device), threads or 1
    torch.set_num_threads(threads)
    require_settled(recipe)
    take_part = partial(_take_part, identity, home, data, part, give_up, log, device, threads)
    return await follow_run_rules(take_part, recipe, identity, data, give_up, log)


async def _take_part(
    identity: ClientIdentity,
    home: Path,
    data: Path | None,
    part: tuple[int, int] | None,
    give_up: float | None,
    log: Log,
    device: str,
    threads: int,
    recipe: Recipe,
) -> dict[str, float | None]:
    """Load and check the task, and run this client's rank."""
    task = recipe.task(data)
    require_common_scale(task, recipe)
    shard = select_client_shard(recipe, task, part)
    if not len(shard):
        raise RunError("this client has no samples to train on", "another --data or --part")
    known, compare = make_data_comparison(task, shard, recipe) if part is None else NOT_COMPARED
    training = training_of_rank(recipe, task, [len(shard)] * recipe.plan(recipe.workers).trainers, 0, shard)
    prepare_party(recipe, training, RemoteClient(shard), log)
    base = training.base_model
    known = known | _identify_untrained_weights(training, whole=recipe.plan(recipe.workers).collective)
    del training  # it is built again once the sizes of all shards are known
    known = known | base_model_fingerprints(base)
    work = partial(_run_rank_program, recipe, replace(task, base_model=base), shard, home, data, log, device, threads)
    facts = {"samples": float(len(shard)), **fingerprints(recipe), **column_fingerprints(task), **known}
    if _can_replace_ranks(recipe):
        facts[_RECOVERS] = 1.0
    client = RelayClient(
        identity,
        recipe.rules,
        facts,
        work,
        recipe.federation,
        log,
        missed=partial(_require_model, home),
        note=last_run_hint(_last_is_finished(home)),
        compare=compare,
    )
    try:
        return await client.run(give_up)
    finally:
        await client.wait_for_program(_EXIT_SECONDS)


def _last_is_finished(home: Path) -> bool | None:
    """Return whether a client has finished its last run; None if it has none."""
    runs = list(home.glob("*/run.json"))
    return (
        run_folder.read(max(runs, key=lambda each: each.stat().st_mtime).parent)["status"] == "finished"
        if runs
        else None
    )


def _require_model(home: Path, run: str) -> None:
    """Raise an error if a run has ended without leaving this client a trained model.

    Raises:
        RunError: if there is no trained model of the run below `home`.
    """
    if not (home / run / "run.json").exists() or run_folder.read(home / run)["status"] != "finished":
        raise RunError(
            "the run has ended without this client, which has no trained model",
            f"copy the folder `{run}` from the --home of another client",
        )


def _run_rank_program(
    recipe: Recipe,
    task: Task,
    shard: Tensor,
    home: Path,
    data: Path | None,
    log: Log,
    device: str,
    threads: int,
    participation: Participation,
) -> Finished:
    """Run the program of this client's rank to its end."""
    endpoint, folder, began = participation.endpoint, home / participation.run, time.monotonic()
    rank, trace, ranks = endpoint.rank, Trace(endpoint.size), assign_ranks(recipe)
    if (endpoint.size, len(participation.start.samples)) != (ranks.size, ranks.clients):
        raise RunError(f"the server has started {endpoint.size} ranks, but the recipe has {ranks.size}")
    if not (folder / "run.json").exists():
        if _last_is_finished(home) is False:
            log(Problem(f"the server has begun a new run; the checkpoints of the unfinished one stay in {home}"))
        shutil.rmtree(folder, ignore_errors=True)  # of a client that ended while it created the folder
        base = {} if task.base_model is None else task.base_model.to_facts()
        run_folder.create(folder, recipe, ENGINE, recipe.workers, data, {"rank": rank, **base})
    torch.set_num_threads(threads)  # of the thread that runs the program
    with run_folder.hold_while_running(folder, {"device": device, "threads": threads}):
        training = training_of_rank(recipe, task, participation.start.samples, rank, shard)
        if device != "cpu":
            training.move_to(device, model_only=True)
            log(f"computing on {device}")
        recorder = ClientRecorder(folder, training, trace, participation)
        node = RelayNode(endpoint, recorder, trace, recipe.federation.answer, lambda: time.monotonic() - began)
        if _can_replace_ranks(recipe):
            recorder._node = node
        if recipe._has_own_program:
            node._fingerprints = FingerprintFile(folder)
        old_rules = run_folder.has_old_rules(run_folder.read(folder))
        parameters = node.run(build_program(recipe, recipe.workers, training, old_rules=old_rules)(node))
        run_folder.save_parameters(folder, parameters, training.layout, training.untrained_state(parameters))
        save_signature(folder, training, recipe.privacy)
        measures = recorder.measure(parameters) if rank == 0 else {}
        digest = run_folder.sha256(*training.layout.views(parameters).values())
        seconds = time.monotonic() - began
        result = run_folder.build_result(folder, digest, measures, recorder.steps, trace.summary(), seconds)
        run_folder.update(folder, {"status": "finished", "result": result})
    log(f"the trained model is in {folder}; `quorate export` and `quorate predict` take this folder")
    return Finished(sha256=digest, measures=measures, not_measured=recorder.not_measured)
