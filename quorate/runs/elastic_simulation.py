"""Simulates runs with scheduled faults: checks that a recipe survives them, and records elastic runs.

Either the program itself tolerates departures (`Plan.fault_tolerant`), or the run is elastic: the program restarts in a
new epoch whenever the members change. Real processes do the same. Membership changes are logged, and written to
`events.jsonl`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Any

from quorate.core import checkpoint
from quorate.core.checkpoint import Checkpoint
from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import to_json
from quorate.core.jsonl import append_line, read_lines, write_lines
from quorate.core.prng import Rand
from quorate.core.shared_state import compute_fingerprint
from quorate.core.trees import Tree
from quorate.engines import NullRecorder, Recorder
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.membership_epochs import (
    ElasticSimulator,
    EpochRecorder,
    EpochState,
    epoch_from_checkpoint,
)
from quorate.engines.simulator.node import SimulatedNode
from quorate.engines.trace import Trace
from quorate.exchange.collectives import _list_peer_settings
from quorate.programs import Plan
from quorate.runs import run_folder
from quorate.runs.early_stopping import make_best_model
from quorate.runs.lost_servers import describe_lost_server
from quorate.runs.open_run import Log, OpenRun, build_run_exchange
from quorate.runs.recipe.partitions import divides_at_random
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import _FINGERPRINTS, RunRecorder, restore_rank_state
from quorate.runs.returned_model import model_at_step
from quorate.runs.undeclared_programs import guard_shared_tensors
from quorate.training.elastic_sampler import ElasticTraining


def build_fault_schedule(recipe: Recipe, size: int) -> FaultSchedule:
    """Build the fault schedule from the recipe's cluster events, and check that the program can survive it.

    Raises:
        RecipeError: if the events contradict one another, or the program can't continue after them.
    """
    plan = recipe.plan(size)
    if plan.federated:  # whose simulator applies the events itself
        from quorate.engines.federated_simulator.availability import ClientAvailability

        ClientAvailability(size, recipe.cluster, Rand(recipe.seed))
        return FaultSchedule(recipe.cluster.model_copy(update={"event": ()}), size)
    schedule = FaultSchedule(recipe.cluster, size)
    if not schedule.changes_members:
        return schedule
    name = recipe.tables["program"]["name"]
    if plan.fault_tolerant:
        if schedule.joins:
            raise RecipeError(
                f"program `{name}` continues without workers that leave, but can't admit workers that join",
                'leave out the events of the kind "join"',
            )
        return schedule
    if plan.uses_point_to_point:
        raise RecipeError(
            f"program `{name}` uses point-to-point connections, which are not rebuilt when a worker leaves",
            'leave out the events of the kinds "crash", "join" and "cut"',
        )
    for setting in _list_peer_settings(recipe.exchange.collective):
        raise RecipeError(
            f"`{setting}` in [collective] is for workers that keep their ranks, but these change when a worker leaves",
            f'leave out `{setting}`, or the events of the kinds "crash", "join" and "cut"',
        )
    if recipe._shards_optimizer_state(size) and any(time > 0 for time, _ in schedule.sizes()):
        raise RecipeError(
            f"each worker of `{name}` has the only copy of a part of the optimizer's state, so workers can't change",
            'leave out the events of the kinds "crash", "join" and "cut"; or name = "synchronous_sgd" in [program]',
        )
    partition = recipe.tables["partition"]["name"]
    if not divides_at_random(recipe.tables, recipe.folder):
        raise RecipeError(
            f"when the workers change, the samples are redistributed, so the partition `{partition}` can't be kept",
            'name = "iid" in [partition]',
        )
    for time, workers in schedule.sizes():
        try:
            recipe.plan(workers)
            if "topology" in recipe.tables:
                from quorate.exchange import topology_checks

                topology_checks.row(recipe.program.keywords["topology"], 0, workers, 0)
        except RecipeError as error:
            raise RecipeError(
                f"with the {workers} workers that are present from {time:g} s: {error.problem}", error.hint
            ) from error
    return schedule


class MembershipRecorder:
    """Adds departures to a run's recorder, for programs that continue without the workers that leave."""

    def __init__(self, record: RunRecorder, where: Path, size: int, log: Log, plan: Plan | None = None) -> None:
        """Wrap a run's recorder, and drop the events after its last step from `events.jsonl`."""
        self._record, self._where, self._present, self._log = record, where, size, log
        self._plan = plan
        self._lost = set[int]()
        self.restore, self.commit = record.restore, record.commit
        self.should_checkpoint, self.evaluates = record.should_checkpoint, record.evaluates
        events = [each for each in read_lines(where / "events.jsonl") if each["step"] <= record.steps]
        _write_events(where, events)
        self._recorded = [each["left"] for each in events]

    def leave(self, rank: int, now: float) -> None:
        """Record and log a worker's departure; departures that a resumed run repeats are not logged twice."""
        self._record.leave(rank, now)
        self._present -= 1
        self._lost.add(rank)
        left = [f"rank {rank}"]
        if left not in self._recorded:
            step = self._record.steps
            _append_event(self._where, {"step": step, "clock": now, "left": left, "joined": []})
            if self._plan is not None and rank in self._plan.replicated_ranks:
                self._log(f"step {step}: {describe_lost_server(self._plan, rank, self._lost)}")
            else:
                self._log(f"step {step}: {left[0]} left; {self._present} workers continue")


class _EpochRecorder:
    """Records the epochs of an elastic run, each with a `RunRecorder` of its own.

    Args:
        resumed: the checkpoint from which the run resumes, if any.
    """

    def __init__(self, run: OpenRun, trace: Trace, resumed: tuple[Checkpoint, EpochState] | None) -> None:
        """Prepare to record membership epochs; clear the event log, or truncate it to the resumed checkpoint."""
        self._run, self._where, self._trace, self._log = run, run.where, trace, run.log
        self._resumed = None if resumed is None else resumed[0]
        self._members: tuple[int, ...] = ()
        self._changes = ""
        self._record: RunRecorder | None = None
        self._best = make_best_model(run.recipe, run.training)
        self.callbacks = {
            "on_update": lambda update, at: self.record.watch(update, at),
            "on_scores": lambda scores: self.record.judge(scores),
        }
        if resumed is None:
            _write_events(run.where, [])
        else:
            self._drop_events_after(*resumed)

    def _drop_events_after(self, saved: Checkpoint, epoch: EpochState) -> None:
        """Remove from `events.jsonl` the events that happened after the checkpoint from which the run resumes."""
        events = read_lines(self._where / "events.jsonl")
        epochs = [each for each in events if "epoch" in each and int(each["epoch"]) <= epoch.number]
        stalls = [each for each in events if "stall" in each and each["step"] <= saved.step]
        self._changes = _describe_changes(epochs[-1]) if epochs else ""
        _write_events(self._where, sorted(epochs + stalls, key=lambda each: int(each.get("epoch", each.get("in", 0)))))

    def begin_epoch(self, epoch: EpochState) -> Recorder:
        """Close the previous membership epoch's recorder, and return a new one for this epoch."""
        facts = self._resumed.facts[-1] if self._resumed is not None else self._record.facts() if self._record else {}
        resuming, self._resumed = self._resumed is not None, None
        self.close()
        saved = None
        if epoch.step:
            shared = epoch.committed[epoch.members[0]].shared
            own = {machine: each.own for machine, each in epoch.committed.items()}
            if self._run.recipe._has_own_program and not resuming:
                found = {str(rank): compute_fingerprint(each.shared) for rank, each in epoch.committed.items()}
                facts = {**facts, _FINGERPRINTS: found}
            saved = Checkpoint(epoch.step, shared, own, [facts])
        members, began = epoch.members, list(self._trace.began)
        recipe, training = self._run.recipe, self._run.training
        model = model_at_step(recipe.program, training, build_run_exchange(recipe, None, training, self._run.facts))
        self._record = self._run.recorder(members, len(members), self._trace, saved, best=self._best, model=model)
        if not resuming:
            self._trace.began = began
            self._record_members(epoch)
        self._members = members
        return self._record

    def _record_members(self, epoch: EpochState) -> None:
        """Append the epoch's members, and who left, joined or stayed, to `events.jsonl`."""
        before = self._members or epoch.members
        event = {
            "epoch": str(epoch.number),
            "step": epoch.step,
            "clock": epoch.since,
            "position": epoch.position,
            "members": _rank_names(epoch.members),
            "batches": [0] * len(epoch.members),
            "left": _rank_names(rank for rank in before if rank not in epoch.members),
            "joined": _rank_names(rank for rank in epoch.members if rank not in before),
            "stayed": _rank_names(rank for rank in epoch.members if rank in before),
        }
        self._changes = _describe_changes(event)
        _append_event(self._where, event)

    def first_step(self, epoch: EpochState, stall: float, step: int) -> None:
        """Record and log the first step of an epoch."""
        name = f"rank {epoch.members[0]}"
        _append_event(self._where, {"stall": stall, "step": step, "name": name, "in": str(epoch.number)})
        self._log(f"step {step}: {self._changes}; {len(epoch.members)} workers continue after {stall:.2f} s")

    def is_complete(self, step: int) -> bool:
        """Return whether all members have committed a step."""
        return self._record is not None and self._record.steps >= step

    @property
    def record(self) -> RunRecorder:
        """The recorder of the current epoch."""
        assert self._record is not None
        return self._record

    def best(self, parameters: Any) -> Any:
        """Return the parameters that are the run's result; see `RunRecorder.best`."""
        return self.record.best(parameters)

    @property
    def has_selected(self) -> bool:
        """Whether early stopping has selected the result."""
        return self.record.has_selected

    def finish(self, parameters: Any) -> dict[str, float]:
        """Save the final parameters, and return their test metrics."""
        return self.record.finish(parameters)

    def write_result(
        self, recipe: Recipe, parameters: Any, measures: Mapping[str, float], trace: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Write the result, with entries that only elastic runs have; see `simulate`."""
        events, training = read_lines(self._where / "events.jsonl"), self._run.training
        assert isinstance(training, ElasticTraining)
        more = {
            "epochs": len([each for each in events if "epoch" in each]),
            "stalls": [each["stall"] for each in events if "stall" in each],
            "samples": training.samples_used(self.record.steps),
        }
        result = self.record.write_result(recipe, parameters, measures, trace) | more
        run_folder.update(self._where, {"result": result})
        return result

    def close(self) -> None:
        """Close the files of the epoch."""
        if self._record is not None:
            self._record.close()


def simulate(run: OpenRun, schedule: FaultSchedule, batching: Batching) -> dict[str, Any]:
    """Simulate an elastic run, from its last checkpoint if there is one.

    Returns:
        The run's result, and in addition: `epochs`, the number of membership epochs; `stalls`, the virtual seconds
        without training at each membership change; and `samples`, the number of samples used.
    """
    trace, resumed = Trace(schedule.size), checkpoint.latest(run.where / "checkpoints", 1)
    try:
        epoch = epoch_from_checkpoint(resumed.step, resumed.shared, resumed.own) if resumed is not None else None
    except KeyError as error:
        raise QuorateError(
            f"the checkpoint in `{run.where}` does not come from an elastic simulation: it lacks {error}"
        ) from error
    run.members_change, training = True, run.training
    assert isinstance(training, ElasticTraining)
    epochs = _EpochRecorder(run, trace, (resumed, epoch) if resumed is not None and epoch is not None else None)
    with run.open_records(epochs, range(schedule.size)) as records:
        records.train(
            lambda program: simulate_program(
                run.recipe, schedule, training, program, epochs, trace, batching, epoch=epoch
            )
        )
    if batching.reasons:
        run_folder.update(run.where, {"one_by_one_because": list(batching.reasons)})
    return records.result(trace.summary())


def simulate_program(
    recipe: Recipe,
    schedule: FaultSchedule,
    training: ElasticTraining,
    program: Callable[[SimulatedNode], Coroutine[Any, Any, Any]],
    recorder: EpochRecorder,
    trace: Trace,
    batching: Batching,
    *,
    cluster: Cluster | None = None,
    epoch: EpochState | None = None,
) -> list[Any]:
    """Simulate a program on machines that leave and join, and return the result of one rank of the last epoch.

    Args:
        training: the prepared task that the program trains.
        cluster: a cluster to use instead of the recipe's.
        epoch: the state from which the run resumes; None to start from the beginning.
    """
    with guard_shared_tensors(recipe, schedule.size, training) as isolates:
        simulator = ElasticSimulator(
            cluster or recipe.cluster,
            schedule,
            DividedSamples(training, recipe),
            recorder,
            trace,
            rand=training.rand,
            batching=batching,
            check_aliasing=recipe.simulator.check_aliasing,
            epoch=epoch,
            isolates=isolates,
        )
        return [simulator.run(program)]


class RecordedEpochs(NullRecorder):
    """Forwards the commits of all membership epochs to one recorder, which has no state to restore.

    Args:
        recorder: the target recorder; its ranks are the machines.
        layout: the model's parameter layout.
    """

    def __init__(self, recorder: Recorder, layout: object) -> None:
        """Wrap one recorder so that it receives the commits of all membership epochs."""
        self._recorder, self._layout = recorder, layout
        self.should_checkpoint, self.evaluates = recorder.should_checkpoint, recorder.evaluates  # type: ignore[method-assign]
        self._epoch: EpochState | None = None
        self._committed = Counter[int]()

    def begin_epoch(self, epoch: EpochState) -> Recorder:
        """Reset the commit counts for a new membership epoch, and return this object as its recorder."""
        self._epoch = epoch
        self._committed.clear()
        return self

    def first_step(self, epoch: EpochState, stall: float, step: int) -> None:
        """Do nothing."""

    def is_complete(self, step: int) -> bool:
        """Return whether all members have committed a step."""
        return self._epoch is not None and self._committed[step] == len(self._epoch.members)

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the state from which a machine continues in this epoch."""
        epoch = self._epoch
        if epoch is None or not epoch.step:
            return 0, shared, own
        states = {machine: each.own for machine, each in epoch.committed.items()}
        saved = Checkpoint(epoch.step, epoch.committed[epoch.members[0]].shared, states, [])
        return restore_rank_state(saved, rank, shared, own, self._layout)

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Count a machine's committed step, and forward it to the wrapped recorder."""
        self._committed[step] += 1
        self._recorder.commit(rank, step, now, loss, shared, own, metrics)


class DividedSamples:
    """Training data, divided among the members that train."""

    def __init__(self, training: ElasticTraining, recipe: Recipe) -> None:
        """Wrap an elastic run's training, whose data are divided among the members that train."""
        self._training, self._recipe, self.samples_used = training, recipe, training.samples_used

    def divide(self, step: int, position: int, size: int) -> None:
        """Redistribute the samples from `position` onwards among the training ranks of `size` members."""
        self._training.divide(step, position, [0] * self._recipe.plan(size).trainers)


def _rank_names(ranks: Iterable[int]) -> list[str]:
    """Return a label such as "rank 3" for each rank."""
    return [f"rank {rank}" for rank in ranks]


def _describe_changes(event: Mapping[str, Any]) -> str:
    """Describe which workers left or joined in a membership event."""
    changes = [f"{', '.join(event[what])} {what}" for what in ("left", "joined") if event[what]]
    return " and ".join(changes) or "the same workers restarted"


def _append_event(where: Path, event: Mapping[str, Any]) -> None:
    """Append an event to the run folder's `events.jsonl`."""
    append_line(where / "events.jsonl", to_json(event))


def _write_events(where: Path, events: list[dict[str, Any]]) -> None:
    """Overwrite the run folder's `events.jsonl`, without creating an empty file."""
    if events or (where / "events.jsonl").exists():
        write_lines(where / "events.jsonl", events)
