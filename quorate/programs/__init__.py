"""Programs: distributed training algorithms, each written as one function that every worker runs.

Keys:
    epochs: in place of `steps`: passes over all training data.

A program reads top to bottom like its paper. It is an `async def` in a file of its name, `(node, training, exchange, *,
...) -> parameters (d,)`. Keyword arguments annotated with a part (`Optimizer`, `OuterOptimizer`, `LearningRate`,
`Period`, `Topology`, `Schedule`) are filled from the recipe's table of that part, the others from `[program]`. Programs
use no engine, clock, thread or global random state.

A program can declare a `Plan`: how it uses the ranks, known before the run starts.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from inspect import signature
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

P = TypeVar("P", bound=Callable[..., Any])


class PlainStepSetup(NamedTuple):
    """How the self-check simulates a program whose step equals a plain loop's on the samples of all workers.

    Args:
        ranks: The number of ranks, as few as show how the program works.
        trainers: The number of those that have samples of their own.
        parts: The number of parts into which each of these divides its batch.
        settings: Settings of the program, in place of the recipe's.
    """

    ranks: int
    trainers: int
    parts: int = 1
    settings: Mapping[str, Any] = MappingProxyType({})


@dataclass(frozen=True)
class Plan:
    """How a program uses its ranks.

    Args:
        trainers: number of ranks that hold data and compute gradients, the first ones; the others are servers.
        may_leave: ranks that may fail or leave without ending the run: the program continues with the others.
        collective: all ranks synchronise together; otherwise they communicate in pairs.
        uses_point_to_point: workers use connections between two ranks (tags from 1 of `Node.send`).
        nondeterministic: the result depends on the order in which messages arrive, so that real processes don't
            reproduce the simulator's bits.
        federated: it is the program of a federation's server, over `quorate.federated.Server`.
        exact: it compares results of workers bit by bit, so that a simulation must compute them one by one.
        needs_equal_machines: it takes workers whose results differ in the last bits for Byzantine ones.
        hides_updates: the aggregating party can read only the sum of the updates.
        summary: (label, text) lines for `quorate check`.
        divided: each rank has a part of the model, and returns it as a `quorate.core.layout.PartOfModel`.
        by_columns: each rank is a party with columns of its own, and keeps its layers of the model: it returns
            parameters (d,) that are NaN where another party's are.
        fixed_size: each rank has a shard of the training state, so a run can't be resumed with another number of ranks.
        frees_parts: ranks gather parts of the model and free them again, all the time, to save memory.
        replicated_data: each client of the federation has all training data, and so has the server.
        barrier: steps between two moments at which the state is complete, so that a checkpoint is possible.
        evaluates_at_barriers: evaluation needs messages, so it happens only at barriers, where it can't change the
            result.
        workload: what the ranks train, a file of `quorate.runs.workloads`; "": as `federated`, `divided` and
            `by_columns` say, by default a replicated model.
        plain_step: how the self-check simulates a step; None if the step is not meant to equal a plain loop's.
        secret_state: The names in the shared state that depend on secrets of the workers. No step may read them,
            because proofs leave them out.
        updates_in_place: The shared state holds the only parameters and optimizer's state, and all ranks give them to
            the same update in each step. A run then keeps no copy of them, nor of the initial parameters, in memory.
        trains: Whether ranks train the model by steps; if not, the program only asks for statistics of their rows.
    """

    trainers: int
    may_leave: frozenset[int] = frozenset()
    collective: bool = True
    uses_point_to_point: bool = False
    nondeterministic: bool = False
    federated: bool = False
    exact: bool = False
    needs_equal_machines: bool = False
    hides_updates: bool = False
    summary: tuple[tuple[str, str], ...] = ()
    by_columns: bool = False
    divided: bool = False
    fixed_size: bool = False
    frees_parts: bool = False
    replicated_data: bool = False
    barrier: int = 1
    evaluates_at_barriers: bool = False
    workload: str = ""
    plain_step: PlainStepSetup | None = None
    secret_state: tuple[str, ...] = ()
    updates_in_place: bool = False
    trains: bool = True

    def __post_init__(self) -> None:
        """Derive `workload` from the plan's flags if it is not given; the default is "replicated"."""
        kinds = {"federated": self.federated, "divided": self.divided, "columns": self.by_columns}
        chosen = self.workload or next((name for name, holds in kinds.items() if holds), "replicated")
        object.__setattr__(self, "workload", chosen)

    @property
    def fault_tolerant(self) -> bool:
        """Whether the program itself continues when a rank fails, at least for some ranks."""
        return bool(self.may_leave)


def with_plan(plan: Callable[..., Plan]) -> Callable[[P], P]:
    """Return a decorator that attaches a function `(size, *, ...) -> Plan` to a program.

    The function receives the program's own settings. It raises `RecipeError` if the program can't run on that many
    ranks with these settings.
    """

    def declare(program: P) -> P:
        """Store the planning function in the program's `plan` attribute."""
        program.plan = plan  # type: ignore[attr-defined]
        return program

    return declare


def with_ending(model: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[[P], P]:
    """Return a decorator that attaches a coroutine which builds a program's model from the state committed at a step.

    The result is the model that the program would return if it ended after that step; learning curves show it. The
    coroutine's arguments are (node, training, exchange, step, shared, own) and, as keyword-only arguments, some of the
    program's settings. A program that commits this model as `parameters` or `centre` needs no such coroutine.
    """

    def declare(program: P) -> P:
        """Store the coroutine that builds the final model in the program's `ending` attribute."""
        program.ending = model  # type: ignore[attr-defined]
        return program

    return declare


def find_ending(program: Any) -> Callable[..., Coroutine[Any, Any, Any]] | None:
    """Return the coroutine function attached to a program by `with_ending`, with its settings bound; None if absent."""
    function, settings = _unwrap_settings(program)
    found = getattr(function, "ending", None)
    if found is None:
        return None
    settings = {**(function.__kwdefaults__ or {}), **settings}
    taken = [name for name, each in signature(found).parameters.items() if each.kind is each.KEYWORD_ONLY]
    return partial(found, **{name: settings[name] for name in taken})


def with_model_check(check: Callable[..., object]) -> Callable[[P], P]:
    """Return a decorator that attaches a function `(training, *, ...)` which validates the model for a program.

    The function receives the program's own settings, and raises `RecipeError` if the program can't train the model.
    """

    def declare(program: P) -> P:
        """Store the model validator in the program's `check_model` attribute."""
        program.check_model = check  # type: ignore[attr-defined]
        return program

    return declare


def require_trainable(program: Any, training: Any) -> None:
    """Run a program's model check, if it has one, to reject an unsuitable model before the run begins.

    Args:
        program: the program, with its settings bound.
        training: the prepared task.

    Raises:
        RecipeError: the same error that the run would raise.
    """
    function, settings = _unwrap_settings(program)
    check = getattr(function, "check_model", None)
    if check is not None:
        check(training, **{**(function.__kwdefaults__ or {}), **settings})


def _unwrap_settings(program: Any) -> tuple[Any, dict[str, Any]]:
    """Unwrap a program's nested `partial`s into the plain function and the settings bound to it."""
    settings: dict[str, Any] = {}
    while isinstance(program, partial):
        settings = dict(program.keywords) | settings
        program = program.func
    return program, settings


def make_plan(program: Any, size: int, **more: Any) -> Plan:
    """Return the `Plan` of a program with bound settings for `size` ranks; by default all ranks train.

    Args:
        more: further arguments of the plan, e.g. the `exchange`.

    Raises:
        RecipeError: if the program can't run on so many ranks.
    """
    program, settings = _unwrap_settings(program)
    plan = getattr(program, "plan", None)
    return Plan(trainers=size) if plan is None else plan(size, **settings, **more)
