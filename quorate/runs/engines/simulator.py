"""The engine that runs all ranks in one process on a virtual clock, with the simulator that suits the recipe."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

import torch

from quorate.core import checkpoint
from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.errors import QuorateError
from quorate.engines import NullRecorder, Recorder
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator import simulator as simulators
from quorate.engines.simulator.batching import Batching
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.programs import find_ending
from quorate.runs import run_folder
from quorate.runs.devices import choose_shared_device, move_training, with_settings
from quorate.runs.engines import Engine
from quorate.runs.open_run import Log, OpenRun, build_program, build_run_exchange, is_divergence
from quorate.runs.recipe.evaluation_interval import settle_evaluation_interval
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.stop_checkpoint import stop_checkpoint
from quorate.runs.undeclared_programs import guard_shared_tensors
from quorate.tasks.partitions.iid import iid
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


class Simulator(Engine):
    """Runs simulations."""

    simulated: ClassVar[bool] = True
    one_process: ClassVar[bool] = True
    conducts_studies: ClassVar[bool] = True
    shares_device: ClassVar[bool] = True

    def configure(
        self, recipe: Recipe, device: str | None, threads: int | None, log: Log
    ) -> tuple[Recipe, dict[str, Any]]:
        """Choose the one device that all simulated workers share."""
        recipe = with_settings(recipe, "simulator", threads=threads)
        return recipe, {"device": choose_shared_device(recipe, device, log), "threads": recipe.simulator.threads}

    def load(self, recipe: Recipe, size: int, data: Path | None) -> PreparedTask:
        """Load the task; if the program restarts on membership changes, every worker gets access to all data."""
        torch.set_num_threads(recipe.simulator.threads)
        if restarts_on_member_change(recipe, resolve_fault_schedule(recipe, size)):
            from quorate.runs.elastic_task import load_elastic_training

            return load_elastic_training(recipe, data)
        return _fit_to_cluster(recipe, size, super().load(recipe, size, data))

    def initial_member_count(self, recipe: Recipe, size: int) -> int | None:
        """Return the number of workers present at time 0 if membership changes restart the program, else None."""
        schedule = resolve_fault_schedule(recipe, size)
        if not restarts_on_member_change(recipe, schedule):
            return None
        return len(schedule.present(0.0))

    def facts(self, recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
        """Return the run's metadata: the batching mode, any fault schedule, and the adaptive codec choice."""
        found: dict[str, Any] = {"batching": "exact" if recipe.is_exact(size) else "vectorised"}
        schedule = resolve_fault_schedule(recipe, size)
        if schedule.events:
            found["schedule"] = schedule.describe(len(schedule.events))
        return found | choose_adaptive_codec(recipe, size, training, log)

    def carry_out(self, run: OpenRun) -> dict[str, Any]:
        """Simulate the run with the federated, elastic or fixed-membership simulator, and return the result."""
        recipe = run.recipe
        size = run.size
        run.stop = stop_checkpoint(recipe, size, run.log)
        move_training(recipe, run.training, run_folder.read(run.where).get("device", "cpu"), run.log)
        if recipe.plan(size).federated:
            from quorate.runs.federation import simulation

            return simulation.simulate(run)
        schedule = resolve_fault_schedule(recipe, size)
        batching = Batching(exact=recipe.is_exact(size))
        if restarts_on_member_change(recipe, schedule):
            from quorate.runs import elastic_simulation

            return elastic_simulation.simulate(run, schedule, batching)
        return self._simulate_fixed_ranks(run, schedule, batching)

    def _simulate_fixed_ranks(self, run: OpenRun, schedule: FaultSchedule, batching: Batching) -> dict[str, Any]:
        """Simulate a run whose program starts once, on all ranks, and return the result."""
        recipe = run.recipe
        size = run.size
        trace = Trace(run.size)
        training = run.training
        model = None
        if find_ending(recipe.program) is not None:  # most programs commit their model
            from quorate.runs.returned_model import model_at_step

            model = model_at_step(recipe.program, training, build_run_exchange(recipe, size, training, run.facts))
        initial = run.offload_initial()
        saved = checkpoint.latest(run.where / "checkpoints", 1)
        record = run.recorder(range(size), size, trace, saved, model=model, initial=initial)
        recorder: Recorder = record
        if schedule.changes_members:
            from quorate.runs.elastic_simulation import MembershipRecorder

            recorder = MembershipRecorder(record, run.where, size, run.log, recipe.plan(size))
        with run.open_records(record, range(size), recorder) as records:
            if initial is not None and records.recorder is record:  # an observer may keep what the ranks commit
                batching.owners = size
            records.train(
                lambda program: simulate_recipe(
                    recipe, size, training, program=program, recorder=records.recorder, trace=trace, batching=batching
                )
            )
        note_batching(run.where, batching.reasons)
        if recipe.diagnosis.mixed:
            run.baselines["equally mixed data"] = train_iid_baseline(recipe, size, training)
        return records.result(trace.summary())


def simulate_recipe(
    recipe: Recipe,
    size: int,
    training: PreparedTask,
    *,
    program: Callable[[Any], Coroutine[Any, Any, Any]] | None = None,
    exchange: Exchange | None = None,
    settings: Mapping[str, Any] | None = None,
    cluster: Cluster | None = None,
    recorder: Recorder | None = None,
    trace: Trace | None = None,
    batching: Batching | None = None,
    **callbacks: Any,
) -> Sequence[Any]:
    """Run a recipe's program on simulated ranks, as a run does, and return each rank's return value.

    Args:
        training: the recipe's prepared task.
        program: a program to run instead of the recipe's.
        exchange: an exchange to use instead of the recipe's.
        settings: program settings that override the recipe's.
        cluster: a cluster to use instead of the recipe's; the faults stay the same.
        recorder: the recorder for all ranks; None: nothing is recorded.
        batching: how gradients are computed; None: as a run does.
        callbacks: callbacks that are passed to the exchange.
    """
    schedule = resolve_fault_schedule(recipe, size)
    batching = batching or Batching(exact=recipe.is_exact(size))
    trace = trace or Trace(size)
    changing = restarts_on_member_change(recipe, schedule)
    if program is None:
        training = adapt_to_membership(recipe, size, training)
        exchange = exchange or build_run_exchange(recipe, None if changing else size, training)
        program = build_program(
            _resolve_epochs(recipe, size, training), size, training, exchange, settings, **callbacks
        )
    if changing:
        from quorate.runs import elastic_simulation
        from quorate.training.elastic_sampler import ElasticTraining

        assert isinstance(training, ElasticTraining)
        epochs = elastic_simulation.RecordedEpochs(recorder or NullRecorder(), training.layout)
        return elastic_simulation.simulate_program(
            recipe, schedule, training, program, epochs, trace, batching, cluster=cluster
        )
    with guard_shared_tensors(recipe, size, training) as isolates:
        return simulators.Simulator(
            size,
            cluster or recipe.cluster,
            rand=training.rand,
            batching=batching,
            recorder=recorder,
            check_aliasing=recipe.simulator.check_aliasing,
            trace=trace,
            schedule=schedule,
            may_leave=recipe.plan(size).may_leave,
            isolates=isolates,
        ).run(program)


def train_iid_baseline(recipe: Recipe, size: int, training: PreparedTask) -> Mapping[str, float]:
    """Repeat the run with the data partitioned IID among the workers, and return its metrics; {} if it diverges."""
    if not isinstance(training, Training):
        return {}
    mixed = recipe.poisoned(Training(training.task, iid, training.size, training.rand, training.device), size)
    try:
        return mixed.evaluate(simulate_recipe(recipe, size, mixed)[0])
    except QuorateError as error:
        if not is_divergence(error):
            raise
        return {}


def adapt_to_membership(recipe: Recipe, size: int, training: PreparedTask) -> PreparedTask:
    """Return the prepared task for a simulation, converted to an elastic one if membership changes restart it."""
    if not restarts_on_member_change(recipe, resolve_fault_schedule(recipe, size)):
        return training
    from quorate.runs.elastic_task import with_all_data

    return with_all_data(recipe, training)


def _fit_to_cluster(recipe: Recipe, size: int, training: PreparedTask) -> PreparedTask:
    """Return a loaded task as the simulated machines have it: with all data if they change, else with their memory."""
    if restarts_on_member_change(recipe, resolve_fault_schedule(recipe, size)):
        return adapt_to_membership(recipe, size, training)
    if isinstance(training, Training):
        memory = enumerate(values_by_machine(recipe.cluster, size, "memory"))
        training.memory = {rank: bytes for rank, bytes in memory if bytes is not None}
    return training


def _resolve_epochs(recipe: Recipe, size: int, training: PreparedTask) -> Recipe:
    """Return the recipe with the steps that a simulated run takes for its `epochs`, and between evaluations."""
    members = Simulator().initial_member_count(recipe, size)
    return settle_evaluation_interval(recipe.with_steps(training, members), training.task, members or training.size)


def resolve_fault_schedule(recipe: Recipe, size: int) -> FaultSchedule:
    """Return the schedule of faults that a simulation of the recipe applies.

    Raises:
        RecipeError: if the events contradict one another, or the program can't continue after them.
    """
    if not recipe.cluster.event:
        return FaultSchedule(recipe.cluster, size)
    from quorate.runs.elastic_simulation import build_fault_schedule

    return build_fault_schedule(recipe, size)


def restarts_on_member_change(recipe: Recipe, schedule: FaultSchedule) -> bool:
    """Return whether members change during the run and the program must restart because it is not fault-tolerant."""
    return schedule.changes_members and not recipe.plan(schedule.size).fault_tolerant


def choose_adaptive_codec(recipe: Recipe, size: int, training: PreparedTask, log: Log) -> dict[str, Any]:
    """Choose and log the `adaptive` codec for the recipe's cluster; return its `run.json` entry, or {} without one."""
    if not recipe.chooses_codec:
        return {}
    from quorate.runs import codec_selection

    facts = codec_selection.choose_for_cluster(recipe, size, training)
    codec_selection.log_choice(facts, log)
    return facts


def note_batching(where: Path, reasons: Mapping[str, None]) -> None:
    """Record in `run.json` why the gradients were computed one by one instead of vectorised."""
    if reasons:
        run_folder.update(where, {"one_by_one_because": list(reasons)})
