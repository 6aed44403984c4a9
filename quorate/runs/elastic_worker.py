"""One worker of an elastic run: it gets the recipe from the coordinator, and trains until the run ends."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core import checkpoint, locks
from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.files import write_atomically
from quorate.core.log import print_event
from quorate.core.prng import StepContext
from quorate.core.state_names import join_codec_state, split
from quorate.core.stop_signals import handle_signals
from quorate.core.trees import Tree
from quorate.engines import NullRecorder, Recorder
from quorate.engines.elastic.membership import Epoch
from quorate.engines.elastic.node import CommittedState, ElasticNode, StateVersion, nothing_committed
from quorate.engines.elastic.store_client import connect
from quorate.engines.elastic.worker import ElasticWorker, Settings
from quorate.engines.interfaces import interface_towards
from quorate.engines.processes.trace_gathering import gather_trace
from quorate.engines.trace import Trace
from quorate.exchange.collectives import _list_peer_settings
from quorate.exchange.outlier_scores import OutlierScores
from quorate.runs import run_folder
from quorate.runs.elastic_task import load_elastic_training as load_elastic_training
from quorate.runs.finishing import FINISHING
from quorate.runs.open_run import OpenRun, Records, build_program, build_run_exchange
from quorate.runs.recipe.partitions import divides_at_random
from quorate.runs.recipe.recipe import Recipe, parse, translate_old_keys

_MAX_STATE, _MAX_STATE_EXTRA = 64, 16 << 20  # the largest state of a member: a multiple of the parameters, plus bytes
_STALL, _STATE, _SLOWEST = 5.0, 4, 1e6  # seconds; a usual state over the parameters; bytes per second of a slow link
_INITIAL_WAIT = 60.0  # seconds that the initial workers wait for one another


def require_elastic(recipe: Recipe, size: int) -> None:
    """Refuse a recipe that can't be run elastically.

    Raises:
        RecipeError: with the setting to change.
    """
    if not divides_at_random(recipe.tables, recipe.folder):
        raise RecipeError(
            "an elastic run redistributes the samples whenever the workers change, which the partition"
            f" `{recipe.tables['partition']['name']}` does not allow",
            'name = "iid" in [partition]',
        )
    if recipe.processes.device != "cpu":
        raise RecipeError("an elastic run supports only the CPU, because it uses gloo", 'device = "cpu" in [processes]')
    for setting in _list_peer_settings(recipe.exchange.collective):
        raise RecipeError(
            f"`{setting}` in [collective] is for workers that keep their ranks, which those of an elastic run don't",
            f"leave out `{setting}`, or --elastic",
        )
    name = recipe.tables["program"]["name"]
    if recipe.plan(size).uses_point_to_point:
        raise RecipeError(
            f"program `{name}` needs point-to-point connections, which an elastic run does not support",
            "leave out --elastic",
        )


class ElasticMember:
    """This process as a worker of an elastic run.

    Args:
        address: the coordinator's address.
        batch: this worker's batch size; 0 for the recipe's.
        data: the folder of data sets; None: the same as that of the initial workers.
        own_terminal: whether this worker runs in a different terminal than the coordinator.

    Raises:
        QuorateError: if there is no coordinator at the address, or its description of the run is invalid.
    """

    def __init__(self, address: str, batch: int = 0, data: Path | None = None, own_terminal: bool = False) -> None:
        """Fetch the recipe from the coordinator at `address`, load the task, and create the elastic worker."""
        store = connect(address)
        try:
            run = json.loads(store.get("run"))
            self.where, facts, text = Path(run["folder"]), json.loads(run["run.json"]), str(run["recipe.toml"])
            name = str(facts["recipe"])
            self.recipe = parse(translate_old_keys(text, name), name, Path(facts["recipe_folder"]))
            self.recipe = run_folder.with_original_loading(self.recipe, self.where, facts)
            data = data or (Path(facts["data"]) if facts["data"] else None)
            initial, self._token = bool(run["first"]), facts["token"]
        except (RuntimeError, ValueError, KeyError, TypeError) as error:
            raise RunError(f"the coordinator at {address} sent an invalid description of its run: {error}") from error
        self._facts, self._text, self._trace = facts, text, Trace(1)
        self.writes = self._can_access_folder()
        torch.set_num_threads(self.recipe.processes.threads)
        interface = interface_towards(address.rpartition(":")[0])
        if interface is not None:
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        self.training = load_elastic_training(self.recipe, data)
        self._records: Records | None = None
        size = self.training.layout.numel * self.training.initial().element_size()
        settings = Settings(
            address,
            writes=self.writes,
            batch=batch,
            patience=self.recipe.processes.patience,
            timeout=self.recipe.processes.timeout,
            stall_timeout=_STALL + _STATE * size / _SLOWEST,
            max_state_bytes=_MAX_STATE * size + _MAX_STATE_EXTRA,
            initial_wait=_INITIAL_WAIT if initial else 0.0,
            own_terminal=own_terminal,
        )
        self._engine = ElasticWorker(settings, self, self._load_checkpoint() if initial else nothing_committed(), self)

    def _can_access_folder(self) -> bool:
        """Return whether this process has access to the run's folder, which may be on another machine."""
        try:
            return bool(run_folder.read(self.where).get("token") == self._token)
        except RunError:
            return False

    def _load_checkpoint(self) -> CommittedState:
        """Load the state of the run's last checkpoint, or return an empty state if there is none."""
        saved = checkpoint.latest(self.where / "checkpoints", 1) if self.writes else None
        if saved is None:
            return nothing_committed()
        shared = dict(saved.shared)
        position, clock = shared.pop("cursor"), saved.facts[0]["trace"]["arrays"]["ended"]
        assert isinstance(position, Tensor)
        own = join_codec_state(saved.own.get(0, {}), self.training.layout)
        return CommittedState(StateVersion(0, 0, saved.step), int(position), shared, own, max(clock))

    def run(self) -> None:
        """Train as a member of the elastic run until it ends.

        Raises:
            RunError: if this worker can't continue.
        """
        exchange = build_run_exchange(self.recipe, None, self.training, self._facts)
        callbacks: dict[str, Any] = {"on_update": self._record_update, "on_scores": self._record_scores}
        old_rules = run_folder.has_old_rules(self._facts)
        program = build_program(self.recipe, None, self.training, exchange, old_rules=old_rules, **callbacks)
        with handle_signals(), self._hold_member_lock():
            self._engine.run(program)

    def _record_update(self, update: Tensor, at: StepContext) -> None:
        """Pass an update to the run's recorder, if this worker has one open."""
        if self._records is not None:
            self._records.record.watch(update, at)

    def _record_scores(self, scores: OutlierScores) -> None:
        """Pass the workers' outlier scores to the run's recorder, if this worker has one open."""
        if self._records is not None:
            self._records.record.judge(scores)

    @contextmanager
    def _hold_member_lock(self) -> Iterator[None]:
        """Hold a shared lock in the run folder, so a resumed run's coordinator waits for this worker to end."""
        with locks.lock_file(self.where / "members", shared=True) if self.writes else nullcontext():
            yield

    # The training data, as `ShardedData`.

    @property
    def last_batch(self) -> int | None:
        """The last step, from 0, whose batch was loaded in this membership epoch, or None."""
        return self.training.last_batch

    def samples_used(self, step: int) -> int:
        """Return the number of samples that all workers have used in the first `step` steps."""
        return self.training.samples_used(step)

    def divide(self, step: int, position: int, batch_sizes: list[int]) -> None:
        """Divide the data among the members that train."""
        self.training.divide(step, position, batch_sizes[: self.recipe.plan(len(batch_sizes)).trainers])

    # The record of the run, as `ElasticRecorder`.

    @contextmanager
    def record_epoch(self, epoch: Epoch, committed: CommittedState, trace: Trace) -> Iterator[Recorder]:
        """Provide the recorder for a membership epoch; only rank 0 records steps, other ranks get a `NullRecorder`."""
        self._trace, self._records = trace, None
        if epoch.rank != 0:
            yield NullRecorder()
            return
        self._make_folder()
        step = committed.version.step
        resumed = (
            Checkpoint(step, committed.shared, {0: committed.own}, [self._checkpoint_metadata()]) if step else None
        )
        run = OpenRun(
            self.where, self.recipe, epoch.size, lambda: self.training, members_change=True, finishing=FINISHING
        )
        with run.open_records(run.recorder(range(1), 1, trace, resumed, best=None), range(1)) as self._records:
            yield self._records.recorder

    def _make_folder(self) -> None:
        """Create the run's folder on this machine, because no worker on the first machine is left."""
        if self.writes or self._can_access_folder():
            return
        try:
            run_folder.reserve_folder(self.where, self.recipe.name)
        except RunError:  # it holds something else, or can't be created here
            self.where = run_folder.reserve_folder(None, self.recipe.name)
        self.log(f"this machine now keeps the run, in {self.where}")
        write_atomically(self.where / "recipe.toml", self._text.encode())
        write_atomically(self.where / "run.json", json.dumps(self._facts).encode())

    def _checkpoint_metadata(self) -> dict[str, Any]:
        """Return the current trace and wall time, as stored with a checkpoint."""
        return {"trace": self._trace.state(), "wall_seconds": self._trace.seconds, "interval": []}

    def finish(self, node: ElasticNode, parameters: Tensor) -> None:
        """Gather the traces; rank 0 writes the results to the run's folder."""
        summary = node.collective("gathering the traces", lambda: gather_trace(node.trace))
        if self._records is not None:
            self._records.end([parameters])
            result = self._records.result(summary) | {"samples": node.committed.position}
            run_folder.update(self.where, {"result": result})

    def save(self, committed: CommittedState) -> None:
        """Write a checkpoint, because the run stops."""
        step = committed.version.step
        if step:
            self._make_folder()  # the first machine may be lost
            shared: Tree = {**committed.shared, "cursor": torch.tensor([committed.position])}
            own = split(committed.own, self.training.layout)
            checkpoint.write(self.where / "checkpoints", step, 0, 1, shared, {0: own}, self._checkpoint_metadata())

    def log(self, text: str) -> None:
        """Write to standard error."""
        print_event(text)


def record_failure(member: ElasticMember, error: QuorateError) -> None:
    """Mark the run as failed in its folder, on behalf of a coordinator that has already exited."""
    if member.writes and run_folder.read(member.where)["status"] == "running":
        run_folder.record_failed(member.where, error)
