"""Adds up the peak memory of a run: of its simulation, and of each kind of real process.

The model's passes are traced (`quorate.training.pass_memory`), and the copies of its trained parameters are counted in
a small simulation (`copies.py`). Neither needs the model's weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Any

from torch import nn

from quorate.core.errors import RecipeError
from quorate.runs.memory.estimates import (
    ACTIVATIONS,
    CLIENTS,
    CODEC,
    COPIES,
    EVALUATION,
    FROZEN,
    OPTIMIZER,
    PYTHON,
    TRAINED,
    Estimate,
    MemoryForecast,
    count_fixed,
    count_samples,
)
from quorate.runs.peak_memory.copies import Copies, CopyCounts, count_copies, count_roles
from quorate.runs.pipelines import is_pipeline
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.machines import bytes_of_parameter
from quorate.tasks import Task
from quorate.training.model_size import SMALL, build_without_weights, count_weights, require_room
from quorate.training.pass_memory import NotTraced, PassMemory, trace_evaluation, trace_gradient
from quorate.training.prepared import PreparedTask
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training

_NEGLIGIBLE = 1 << 23  # bytes of the parameters of all workers, below which their copies are not worth a simulation
_WHOLE = {"states": 2, "gradients": 1, "parameters": 0}  # what each worker of `sharded_sgd` holds undivided
_MEASURED = 1 << 20  # bytes of the update whose message is measured
_DTYPE = 4  # bytes of an entry in `bytes_of_parameter`


def forecast_memory(recipe: Recipe, size: int, task: Task, model: nn.Module) -> MemoryForecast:
    """Forecast the peak memory of a run whose program is not a pipeline.

    Args:
        size: The number of workers or clients.
        model: The task's model, with or without weights. It is not changed.
    """
    return _MemoryForecaster(recipe, size, task, model, recipe.plan(size).trainers).forecast()


def forecast_unbuilt(recipe: Recipe, task: Any) -> tuple[MemoryForecast | None, RecipeError | None]:
    """Forecast the peak memory of a run before its model is built.

    Returns:
        The forecast, or None if it needs the loaded task; and the error with which a run would refuse the model.
    """
    plan = recipe.plan(recipe.workers)
    if not isinstance(task, Task) or plan.by_columns or is_pipeline(recipe) or not plan.trains:
        return None, None
    if (model := build_without_weights(task)) is None:
        return None, None
    found = forecast_memory(recipe, recipe.workers, task, model)
    # Frozen pretrained weights are mapped from their files, or quantised one by one.
    built = [each for each in model.parameters() if each.requires_grad or task.base_model is None]
    try:
        if not plan.divided and (size := sum(each.nbytes for each in built if not each.is_sparse)) > SMALL:
            require_room(sum(each.numel() for each in built), size)
    except RecipeError as error:
        return found, error
    return found, None


def forecast_loaded(recipe: Recipe, size: int, training: PreparedTask) -> MemoryForecast | None:
    """Forecast the peak memory of a run whose task is loaded; None if its kind of model is not covered."""
    if not isinstance(training, Training) or recipe.plan(size).by_columns or not recipe.plan(size).trains:
        return None
    run = _MemoryForecaster(recipe, size, training.task, training.gradient.objective.model, training.size)
    if is_pipeline(recipe) and isinstance(training, DividedTraining):
        return run.forecast_pipeline(training)
    return run.forecast()


class _MemoryForecaster:
    """Adds up the memory forecast of one run.

    Args:
        shards: The number of shards of the task's data; 1 at a site, which has its own data only.
    """

    def __init__(self, recipe: Recipe, size: int, task: Task, model: nn.Module, shards: int) -> None:
        self._samples = count_samples(recipe, task, shards)
        self._recipe, self._size, self._task, self._model = recipe, size, task, model
        self._plan, self._weights = recipe.plan(size), count_weights(model, task.unfreeze)
        self._assumptions, self._omissions = list[str](), list[str]()

    def forecast(self) -> MemoryForecast:
        """Return the memory forecast of a run whose program is not a pipeline."""
        size = self._size
        self._note_assumptions()
        if self._plan.federated:
            simulation, roles = self._count_federation()
        elif self._plan.shards is not None:
            worker = self._count_sharded_worker(self._plan.shards)
            every = Copies(*(size * each for each in worker))
            simulation, roles = self._estimate_peak(every), {"worker": self._estimate_peak(worker, size)}
        else:
            simulation, roles = (
                self._estimate_peak(self._count_simulated_copies(size)),
                {"worker": self._estimate_peak(self._count_worker(), size)},
            )
        return self._build_forecast(simulation, roles)

    def forecast_pipeline(self, training: DividedTraining) -> MemoryForecast:
        """Return the memory forecast of a pipeline, from the estimates that are used to cut it into stages."""
        from quorate.runs.pipelines.division import division

        stages, fixed = division(self._recipe, self._size, training).stages, count_fixed(self._task)
        every = sum(stage.memory * len(stage.ranks) for stage in stages)
        largest = Estimate(fixed | {"the largest stage": max(stage.memory for stage in stages)}, self._size)
        self._omissions.append("messages between stages, and temporary copies, are not counted")
        return self._build_forecast(Estimate(fixed | {"stages": every}), {"worker": largest})

    def _build_forecast(self, simulation: Estimate, roles: dict[str, Estimate]) -> MemoryForecast:
        """Add the launcher process, the assumptions and the omissions to the estimates, and return the forecast."""
        whole = {FROZEN: self._weights.frozen, TRAINED: self._weights.trained} if self._plan.federated else {}
        fixed = count_fixed(self._task)
        roles = roles | {"launcher": Estimate(_drop_empty(fixed | whole if whole else {PYTHON: fixed[PYTHON]}))}
        return MemoryForecast(simulation, roles, tuple(self._assumptions), tuple(dict.fromkeys(self._omissions)))

    def _note_assumptions(self) -> None:
        """Record what the forecast assumes and what it leaves out for this task and recipe."""
        recipe, task = self._recipe, self._task
        if not task.train.in_memory:
            self._assumptions.append(
                "all batches are like the first, and the data set object itself needs little memory"
            )
        if hasattr(self._model, "assume_packing"):
            self._assumptions.append("the model computes packed documents together")
        if self._weights.trained * self._size < _NEGLIGIBLE:
            return
        if recipe.privacy.example_clip_norm is not None:
            self._omissions.append("the gradients of single examples for DP-SGD are not counted")
        if recipe.privacy != type(recipe.privacy)():
            self._omissions.append("the copies that [privacy] makes are not counted")
        if "attack" in recipe.tables:
            self._omissions.append("the copies that the [attack] makes are not counted")

    @cached_property
    def _gradient(self) -> PassMemory:
        """The traced memory of a forward and backward pass; zero if the model can't be traced."""
        if self._task.trains_itself:
            self._omissions.append("the memory of the task's own training function is not counted")
            return PassMemory()
        try:
            return trace_gradient(self._task, self._model, self._samples)
        except NotTraced as error:
            self._omissions.append(f"activations are not counted, as the model can't be traced: {error.problem}")
            return PassMemory()

    @cached_property
    def _evaluation(self) -> PassMemory:
        """The traced memory of an evaluation; zero if the model can't be traced."""
        if not self._gradient.peak and not self._task.train.absent:  # the reason is known
            return PassMemory()
        try:
            return trace_evaluation(self._task, self._model)
        except NotTraced as error:
            self._omissions.append(f"the evaluation is not counted, as the model can't be traced: {error.problem}")
            return PassMemory()

    @cached_property
    def _optimizer_copies(self) -> float:
        """The size of the optimizer's state, in multiples of the trained parameters."""
        optimizer = self._recipe.program.keywords.get("optimizer")
        if optimizer is None or self._task.trains_itself:
            return 0.0
        try:
            return bytes_of_parameter(optimizer, 1) / _DTYPE - 2
        except Exception:  # a user's own optimizer may ask for layers of the real model
            self._omissions.append("the optimizer's state is not counted")
            return 0.0

    @cached_property
    def _counts(self) -> CopyCounts | None:
        """The simulated counts of parameter copies; None if the model is tiny or they can't be counted."""
        if self._weights.trained * self._size < _NEGLIGIBLE:
            return None
        found = None
        if not self._task.trains_itself:
            found = count_copies(self._recipe, self._size, self._weights.entries, self._task.training)
        if found is None:
            self._omissions.append(
                "the program's copies of the parameters are not counted, except for one gradient per worker"
            )
        return found

    def _count_simulated_copies(self, workers: int) -> Copies:
        """Return the parameter copies in a simulation of `workers` workers."""
        if self._counts is not None:
            return self._counts.extrapolate_to(workers)
        state = self._optimizer_copies
        return Copies(1 + state + workers, 1 + state + workers, optimizer=state)

    def _count_worker(self) -> Copies:
        """Return the parameter copies in a real worker, including the updates that it receives from other workers."""
        own, exchange, size = self._count_simulated_copies(1), self._recipe.exchange, self._size
        if size == 1 or not self._plan.collective or self._counts is None:
            return own
        if exchange.runs_own_collective:
            return own
        if exchange.uses_all_reduce:  # it keeps a buffer that all share, and adds up one chunk of each other's buffer
            shared = 1 + (size - 1) / size
            return own._replace(in_pass=own.in_pass + shared, peak=max(own.peak, own.in_pass + shared))
        from quorate.exchange.cost_model import message_cost

        received = size * message_cost(exchange, _MEASURED, size).sent / _MEASURED
        decoded = size if exchange.needs_individual_updates else 0
        return own._replace(peak=own.peak + received + decoded)

    def _count_sharded_worker(self, shards: str) -> Copies:
        """Return the parameter copies in a worker of `sharded_sgd`."""
        self._omissions.append("the tensors that `sharded_sgd` gathers temporarily are not counted")
        state = self._optimizer_copies
        whole = _WHOLE[shards]
        held = whole + (2 + state - whole) / self._size
        return Copies(held, held, optimizer=state / self._size)

    def _count_federation(self) -> tuple[Estimate, dict[str, Estimate]]:
        """Return the memory estimates of a federation: for its simulation, and for its real server and client."""
        program, size = self._recipe.program.keywords, self._size
        cohort = min(size, int(program.get("cohort") or program.get("concurrency") or size))
        in_round = self._count_simulated_copies(cohort)
        waiting = in_round.kept * (min(size, cohort * int(program.get("rounds", size))) - cohort)
        simulated = in_round._replace(
            in_pass=in_round.in_pass + waiting, peak=in_round.peak + waiting, kept=in_round.kept * cohort + waiting
        )
        server = client = self._count_simulated_copies(1)
        if self._counts is not None:
            try:
                server, client = count_roles(self._recipe, self._counts, cohort, self._task.training)
            except Exception:  # a protocol may need the clients to work together
                self._assumptions.append("the server and each client need as much memory as a simulation of one client")
        roles = {"server": self._estimate_peak(server, trains=False), "client": self._estimate_peak(client, size)}
        return self._estimate_peak(simulated), roles

    def _estimate_peak(self, copies: Copies, processes: int = 1, *, trains: bool = True) -> Estimate:
        """Estimate a process's peak memory as the largest of a backward pass, a parameter update and an evaluation."""
        one, evaluation = self._weights.trained, self._evaluation
        gradient = self._gradient if trains else PassMemory()
        between = copies.in_pass - trains  # without a gradient
        in_pass = max(0.0, gradient.resident - one)  # the traced pass includes the gradient
        moments = [
            (copies.in_pass, ACTIVATIONS, in_pass),
            (copies.peak, ACTIVATIONS, min(in_pass, gradient.heap)),
            (between, EVALUATION, evaluation.peak + gradient.heap),
        ]
        held, name, passing = max(moments, key=lambda moment: moment[0] * one + moment[2])
        parts = count_fixed(self._task) | {FROZEN: self._weights.frozen}
        for part, count in (
            (TRAINED, 1.0),
            (OPTIMIZER, copies.optimizer),
            (CODEC, copies.codec),
            (CLIENTS, copies.kept),
        ):
            parts[part], held = min(count, held) * one, held - min(count, held)
        return Estimate(_drop_empty(parts | {COPIES: held * one, name: passing}), processes)


def _drop_empty(parts: Mapping[str, float]) -> dict[str, float]:
    """Return the parts of a memory estimate that take at least one byte."""
    return {name: size for name, size in parts.items() if size >= 1}
