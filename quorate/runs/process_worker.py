"""One rank of a run on real processes."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import FileStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core import checkpoint
from quorate.core.arithmetic import arithmetic_class
from quorate.core.errors import QuorateError, RunError
from quorate.core.log import print_event
from quorate.core.memory import return_large_tensors
from quorate.core.settings import ProcessSettings
from quorate.core.stop_signals import handle_signals
from quorate.core.torchrun import count_local_ranks
from quorate.engines import PeerError
from quorate.engines.processes.closed_ranks import reach_closed_ranks
from quorate.engines.processes.gpus import destroy_process_group, own_device
from quorate.engines.processes.interruption import interruptible
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join, torchrun_store
from quorate.engines.processes.stop_agreement import StopAgreement
from quorate.engines.processes.trace_gathering import collect_trace, gather_trace
from quorate.engines.trace import Trace
from quorate.exchange.collectives import _get_setting
from quorate.runs import codec_selection, run_folder
from quorate.runs.costs.energy_counters import EnergyCounters
from quorate.runs.early_stopping import TrainingEnded
from quorate.runs.finishing import FINISHING
from quorate.runs.lost_servers import LostServers, select_spared
from quorate.runs.open_run import Log, OpenRun, Program, build_run_exchange
from quorate.runs.recorder import Progress, merge
from quorate.runs.resuming import folder_copies
from quorate.runs.resuming.common_checkpoint import common_checkpoint, resize_together
from quorate.runs.returned_model import collective_model_at_step
from quorate.runs.stop_checkpoint import stop_checkpoint
from quorate.training.training import Training

_ENDED = "early stopping"
"""The store key through which rank 0 tells the other ranks that early stopping has ended the training."""
_RUN_NUMBERS = count()  # a script may start several runs under one torchrun
_NOT_LOADED = "not loaded"
"""The store key through which a rank reports that it can't load the task; the reason may contain private data."""


def work(
    where: Path,
    rank: int,
    size: int,
    store: Store,
    address: str,
    progress: Progress | None = None,
    data: Path | None = None,
    log: Log = lambda text: None,
) -> None:
    """Take part in a run as one rank, from the last checkpoint that all ranks have, if there is one.

    Args:
        where: the run's folder; on machines without a shared file system, each has its own copy at the same path.
        store: a key-value store that all ranks share, without entries of earlier attempts.
        address: the address of another rank or of the store; the network interface that routes to it is used.
        data: this rank's folder of data sets; None: the one that the run began with.
        log: callback that receives the state that is discarded if the run previously had another number of ranks.

    Raises:
        RunError: naming the rank, the step, and the ranks that have failed or are late.
    """
    facts = run_folder.read(where)
    recipe = run_folder.read_run_recipe(where)
    settings = recipe.processes
    torch.set_num_threads(settings.threads)
    if recipe.plan(int(facts["workers"])).frees_parts:
        return_large_tensors()
    closed = _get_setting(recipe.exchange.collective, "closed", ())
    with reach_closed_ranks(closed, rank, size, store, address, settings.timeout):
        # NCCL can't use the tunnels to closed ranks, so their tensors go through host memory and gloo.
        node_store = join(rank, size, store, address, "cpu" if closed else settings.device, settings.timeout)
        try:
            if int(facts["workers"]) != size:
                with _peer_errors(rank, f"divide the run among {size} workers"):
                    resize_together(where, recipe, rank, size, log)
                recipe = run_folder.read_run_recipe(where)
            device = str(own_device(settings.device, rank))
            data = data or (Path(facts["data"]) if facts["data"] else None)
            with _announce_load_failure(node_store, rank):
                training = recipe.training(size, data, device, divided=True)
            if isinstance(training, Training) and recipe.tables["program"].get("load_balancing"):
                _limit_memory(training, rank, count_local_ranks(size))
            if rank == 0:
                run_folder.warn_if_data_changed(where, training, print_event)
            _train_rank(
                OpenRun(where, recipe, size, lambda: training, progress, finishing=FINISHING), node_store, device
            )
        except BaseException:
            destroy_process_group(failed=True)
            raise
        destroy_process_group()


def _limit_memory(training: Training, rank: int, ranks_here: int) -> None:
    """Set this rank's memory limit from its machine's free memory, so that it splits gradients into parts if needed."""
    from quorate.core.free_memory import free_memory

    device = training.initial().device
    free = free_memory(device)
    if free is not None:
        training.memory[rank] = free / (ranks_here if device.type == "cpu" else 1)


def _train_rank(run: OpenRun, store: Store, device: str) -> None:
    """Train as this process's rank, from resuming to writing the result; the process group must be initialised."""
    recipe, where, size, rank = run.recipe, run.where, run.size, dist.get_rank()
    initial = run.offload_initial()
    with _peer_errors(rank, "agree on a checkpoint to resume from", store):
        resumed = common_checkpoint(where, recipe, rank, size)
    if recipe.plan(size).needs_equal_machines:
        _require_equal_arithmetic(rank, size, recipe.tables["program"]["name"], device)
    _choose_codec(run, store, device)
    trace, ranks, timeout = Trace(size), range(rank, rank + 1), recipe.processes.timeout
    plan = recipe.plan(size)
    speaks = rank == run_folder.read(where).get("rank", 0)
    lost_servers = LostServers(where, plan, size, print_event, partial(_make_checkpoint_announcer, store, size=size))
    watches_servers = rank == 0 and bool(plan.replica_groups)

    def write(*arguments: Any) -> None:
        """Write this rank's checkpoint file. Each machine gets the whole shared state."""
        checkpoint.write(*arguments, with_shared=speaks, complete=_make_checkpoint_announcer(store, rank, size))
        lost_servers.complete_checkpoints()

    def watch_servers(step: int, evaluated: dict[str, float]) -> None:
        """Note the servers whose connections are broken, except while the ranks end for a signal; report progress."""
        if run.stop is None or not run.stop.stopping:
            lost_servers.note(node.connections().mailbox.list_failed_peers(), step, node.now())
        if run.progress is not None:
            run.progress(step, evaluated)

    evaluating = cache(lambda: ProcessNode(store=PrefixStore("evaluations", store), device=device, timeout=timeout))
    exchange = build_run_exchange(recipe, size, run.training, run.facts)
    together = not plan.nondeterministic  # an asynchronous worker must not wait for the others
    model = collective_model_at_step(recipe.program, run.training, exchange, evaluating) if together else None
    peers = StopAgreement(PrefixStore("stopping", store), rank, size, plan.may_leave)
    run.stop = stop_checkpoint(recipe, size, print_event if speaks else lambda text: None, peers)
    progress = watch_servers if watches_servers else run.progress
    record = run.recorder(
        *(ranks, size, trace, resumed),
        counters=EnergyCounters(),
        write=write,
        model=model,
        initial=initial,
        progress=progress,
    )
    with run.open_records(record, ranks) as records:
        on_lost = print_event if plan.fault_tolerant else None
        node = ProcessNode(
            recorder=records.recorder,
            trace=trace,
            store=store,
            device=device,
            timeout=timeout,
            on_lost=on_lost,
            survives_pauses=on_lost is None,
        )
        if node.heartbeats is not None:
            peers.lost = node.heartbeats.failed_ranks
        if plan.replica_groups:
            peers.spared = lambda: select_spared(plan, peers.lost())
        stopping = recipe.early_stopping.metric is not None

        def nodes() -> list[ProcessNode]:
            """Return the program's node, and the evaluation node if it has been created."""
            return [node, *([evaluating()] if evaluating.cache_info().currsize else [])]

        try:
            records.train(lambda program: [_run_with_early_stopping(nodes, program, store, stopping)])
        except (KeyboardInterrupt, SystemExit):
            if watches_servers:  # a server may be lost while the run stops
                lost_servers.note(peers.lost(), record.steps, node.now())
            raise
    with _peer_errors(rank, "gather the traces"):
        if plan.fault_tolerant or not dist.is_initialized():  # no collectives, which wait for failed ranks
            summary = collect_trace(
                trace, rank, store, lambda: node.heartbeats.failed_ranks() if node.heartbeats else ()
            )
        else:
            summary = gather_trace(trace)
    if watches_servers:  # a server may be lost after its last reply
        silent = [each for each in plan.replicated_ranks if not store.check([f"trace/{each}"])]
        lost_servers.note(silent, record.steps, node.now())
    if rank == 0:
        merge(where, size)
        records.result(summary)
    if evaluating.cache_info().currsize:
        evaluating().close()
    node.close()


def _run_with_early_stopping(
    nodes: Callable[[], Sequence[ProcessNode]], program: Program, store: Store, stopping: bool
) -> Any:
    """Run a program on this rank and return its result; propagate early stopping from rank 0 to all ranks.

    Args:
        nodes: function that returns the program's node first, then any other nodes on which this rank has communicated.
        stopping: whether the recipe has early stopping, which rank 0 decides.

    Raises:
        TrainingEnded: on all ranks, when early stopping ends the program. The process group is then destroyed.
    """
    node = nodes()[0]
    try:
        return node.run(program(node))
    except TrainingEnded:
        store.set(_ENDED, "")
        store.check([_ENDED])  # `set` does not wait for the store, and heartbeats take another connection
        for each in nodes():  # the others wait for this rank on one of them, and see that it has left
            if each.heartbeats is not None:
                each.heartbeats.post(failed=_ENDED, ended=True)
            each._abort_hops()
        destroy_process_group(failed=True)  # on the CPU, their collective fails then
        raise
    except QuorateError as error:  # a peer is gone
        if not stopping or node.rank == 0 or not store.check([_ENDED]):
            raise
        node._abort_hops()
        destroy_process_group(failed=True)
        raise TrainingEnded from error


def _require_equal_arithmetic(rank: int, size: int, program: str, device: str) -> None:
    """Reject machines that round differently, for a program that would mistake them for Byzantine workers.

    Raises:
        RunError: on all ranks, naming those that differ from rank 0.
    """
    mine = torch.tensor([int(arithmetic_class(device), 16) >> 1])
    gathered = [torch.empty_like(mine) for _ in range(size)]
    with _peer_errors(rank, "compare their arithmetic"):
        dist.all_gather(gathered, mine)
    others = [str(each) for each, digest in enumerate(gathered) if int(digest) != int(gathered[0])]
    if others:
        raise RunError(
            f"`{program}` compares gradients bit by bit, but rank {', '.join(others)} rounds differently from rank 0:"
            " its processor or its libraries use other instructions",
            "equal machines; or MKL_CBWR=COMPATIBLE and ATEN_CPU_CAPABILITY=default on all; or a robust aggregator",
        )


def _choose_codec(run: OpenRun, store: Store, device: str) -> None:
    """Have rank 0 choose an `adaptive` codec by measurements, unless `run.json` has its choice."""
    recipe, where, rank, size = run.recipe, run.where, dist.get_rank(), run.size
    if codec_selection.find_adaptive_codec(recipe, size) is None:
        return
    # A node of its own, so that the traffic of the measurements does not count as the run's.
    node = ProcessNode(store=PrefixStore("choosing", store), device=device, timeout=recipe.processes.timeout)
    recorded = run_folder.read(where).get(codec_selection.KEY) if rank == 0 else None
    choice = codec_selection.choose_by_measurement(recipe, node, run.training, recorded)
    node.close()
    run.facts = {codec_selection.KEY: choice.facts()}
    if rank == 0 and recorded is None:
        run_folder.update(where, run.facts)
        codec_selection.log_choice(run.facts, print_event)


@contextmanager
def _announce_load_failure(store: Store, rank: int) -> Iterator[None]:
    """Tell the other ranks if this one can't load the task or its data, so that they don't wait for it."""
    try:
        yield
    except QuorateError:
        store.set(_NOT_LOADED, str(rank))
        raise


def _require_loaded(store: Store) -> None:
    """Raise PeerError if another rank has reported that it can't load the task."""
    if store.check([_NOT_LOADED]):
        lacking = store.get(_NOT_LOADED).decode()
        raise PeerError(f"rank {lacking} can't load the task or its data: its own message says why")


@contextmanager
def _peer_errors(rank: int, what: str, store: Store | None = None) -> Iterator[None]:
    """Turn torch's errors outside the program, which are caused by failed or late peers, into a PeerError."""
    try:
        yield
    except RuntimeError as error:
        if store is not None:
            _require_loaded(store)
        reason = str(error).splitlines()[0][:160]
        raise PeerError(f"rank {rank} ({socket.gethostname()}): the ranks could not {what} [{reason}]") from error


def _make_checkpoint_announcer(store: Store, rank: int, size: int) -> Callable[[int], int]:
    """Return a function that announces this rank's checkpoint step, and returns the last step that all ranks have."""

    def announce(step: int) -> int:
        """Publish this rank's checkpoint step, and return the last step that all ranks have, or 0."""
        keys = [f"checkpoint/{each}" for each in range(size)]
        try:
            store.set(keys[rank], str(step))
            return min(int(each) for each in store.multi_get(keys)) if store.check(keys) else 0
        except (RuntimeError, dist.DistError):
            return 0  # the store has ended, and the run with it

    return announce


@interruptible()
@handle_signals()
def run_local_rank(where: Path, rank: int, size: int, path: Path, progress: Progress | None = None) -> None:
    """Run one of the processes of `quorate run --workers`; the store is a file in a private folder."""
    work(where, rank, size, FileStore(str(path), size), "127.0.0.1", progress)


@interruptible()
def run_under_torchrun(
    create: Callable[[], Path],
    progress: Progress | None = None,
    timeout: float = 300.0,
    data: Path | None = None,
    where: Path | None = None,
    shares_result: bool = False,
) -> tuple[int, dict[str, Any]]:
    """Run one of torchrun's processes. After a restart by torchrun, the run resumes from its last checkpoint.

    Args:
        create: function that creates the run folder; called on rank 0 in the first attempt.
        data: this machine's folder of data sets; None: the same path as on the first one.
        where: the run folder on this machine; None: the same path as on the first one.
        shares_result: whether the other ranks wait until rank 0 has finished the run, and return its result, too.

    Returns:
        This process's rank, and the run's result; {} on a rank that does not get it.
    """
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    lasting, store = torchrun_store(timeout)
    if rank == 0:
        created = f"created/{next(_RUN_NUMBERS)}"
        if not lasting.check([created]):
            with _announce_load_failure(store, rank):
                lasting.set(created, str(create()))
        folder_copies.publish(Path(lasting.get(created).decode()), store)
    where = folder_copies.receive_run_folder(store, rank, size, timeout, where, check=lambda: _require_loaded(store))
    result = _take_part(where, rank, size, store, progress, data)
    if shares_result:
        result = folder_copies.share_result(store, rank, size, result, timeout)
    return rank, result


@interruptible()
def resume_under_torchrun(
    where: Path, progress: Progress | None = None, data: Path | None = None, log: Log = lambda text: None
) -> dict[str, Any]:
    """Resume a run as one of torchrun's processes, on any machines; those without the run folder receive a copy.

    Returns:
        The run's result on rank 0, {} on the others; for an already finished run, the result on machines that have it.

    Raises:
        RunError: on all ranks, if no machine has the run, or it can't continue.
    """
    rank, size, mine = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), folder_copies.read_local_copy(where)
    timeout = run_folder.read_run_recipe(where).processes.timeout if mine.facts else ProcessSettings().timeout
    _, store = torchrun_store(timeout)
    copies = folder_copies.exchange_copies(store, rank, size, mine, timeout)
    found = folder_copies.newest_copy(copies)
    if found.facts["engine"] != "processes":
        raise RunError(
            f"`{where}` is not a run on real processes, so torchrun can't resume it",
            "`quorate resume` without torchrun",
        )
    if any(copy.facts["result"] is not None for copy in copies if copy.facts):
        return dict(mine.facts.get("result") or {})
    if rank == 0:
        folder_copies.write_copy(where, found, rank)
        folder_copies.publish(where, store)
    folder_copies.receive_run_folder(store, rank, size, timeout, where)
    return _take_part(where, rank, size, store, progress, data, log)


def _take_part(
    where: Path,
    rank: int,
    size: int,
    store: Store,
    progress: Progress | None,
    data: Path | None,
    log: Log = lambda text: None,
) -> dict[str, Any]:
    """Train as one rank in an existing run folder, and lock the folder if this rank writes its `run.json`."""
    holds = run_folder.read(where).get("rank", 0) == rank
    with handle_signals(), run_folder.hold_while_running(where) if holds else nullcontext():
        try:
            work(where, rank, size, store, os.environ["MASTER_ADDR"], progress if rank == 0 else None, data, log)
        except (KeyboardInterrupt, RunError) as error:
            if holds:
                error.add_note(run_folder.describe_stopped_run(where))
            raise
        if rank == 0:
            return run_folder.recorded_result(where)
        if holds:
            run_folder.update(where, {"status": "finished"})
    return {}
