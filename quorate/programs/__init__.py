"""Programs: distributed training algorithms, each written as one function that every worker runs.

Keys:
    epochs: in place of `steps`: passes over all training data.

A program reads top to bottom like its paper. It is an `async def` in a file of its name, `(node, training, exchange, *,
...) -> parameters (d,)`. Keyword arguments annotated with a part (`Optimizer`, `OuterOptimizer`, `LearningRate`,
`Period`, `Topology`, `Schedule`) are filled from the recipe's table of that part, the others from `[program]`. Programs
use no engine, clock, thread or global random state.

A program declares its properties, so a copy in a user's file is treated like the original. Its `Plan` says how it uses
the ranks with given settings. Its `Traits` hold whatever the settings are.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from enum import Flag
from functools import partial
from inspect import signature
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from quorate.core.program_traits import Traits as Traits


class ExchangeUse(Flag):
    """What a program does with its `Exchange`. A recipe's settings for any other use are refused."""

    NONE = 0
    ENCODE = 1
    """It sends updates by `exchange.encode`, which applies the codec, and an attack that workers carry out alone."""
    COMBINE = 2
    """It calls `exchange.combine`, which applies the aggregator, and any other attack."""
    COLLECTIVE = 4
    """It sums updates by the exchange's collective or sparse collective."""
    CODEC = 8
    """It applies `exchange.codec` to other messages than updates."""
    FORGE = 16
    """It carries out the attack of `exchange.adversary` by itself."""
    CALL = ENCODE | COMBINE | COLLECTIVE
    """It calls the exchange, which applies all of its components."""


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
class Messages:
    """What a program's first messages contain, and who can read them.

    Args:
        holds: "gradient"; "parameters" after local steps, or with a lossy codec their change; "update": the parameters
            before minus those after local steps.
        reader: the party that receives each worker's individual message, in addition to a network eavesdropper:
            "parameter server" or "neighbour"; None if messages are summed in transit.
        first: the first step, from 0, whose messages depend on data.
        local: whether the message covers all local steps so far; otherwise it covers one step.
    """

    holds: Literal["gradient", "parameters", "update"]
    reader: str | None = None
    first: int = 0
    local: bool = False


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
        sends_gradients: Whether workers exchange only gradients of the whole model, and never their own parameters.
            None: not declared, so a run allows for both.
        recombines_gradients: The program forms sums of its own, or chooses a codec in the run. Both lose the marks of
            `quorate.core.missing_gradients`.
        joins_batches: With the aggregator `mean`, a step has the gradient of all workers' samples as one batch.
        syncs_buffers_each_step: Running statistics travel with each gradient, so those of the first worker can
            replace the others'.
        takes_turns: A step has the batch of one trainer only, so an epoch has more steps.
        dropped_batches: The number of the trainers' batches that each step leaves out.
        ignores_shards: Batches are drawn from all training data, whatever the partition.
        by_rows: Servers hold the rows of an embedding table, and no rank holds the whole model.
        pipelined: The ranks are stages of a pipeline. The program has the settings of `pipeline`.
        shards: What is sharded among the workers, as in `sharded_sgd`; None if nothing is.
        client_layers: In split learning, the numbers of first and of last layers that the clients hold.
        synchronous_rounds: A federation's server ends each round before it begins the next.
        max_staleness: The number of rounds by which a reply to a federation's server may be late; None if the server
            has other rules than `federated` and `fed_buff`, and can't be audited.
        damps_stale_replies: Stale replies shorten the server's step, as their lower weights are not normalised.
        messages: What an audit of privacy can read from the workers' messages; None if it can't interpret them.
        replaceable: Whether `quorate advise` may propose other programs; it never does for a federation.
        exchange_use: What the program does with its exchange.
        idle_settings: Why settings that the program can use have no effect with this number of ranks and the other
            settings. The keys are tables, such as "codec", or keys, such as "program.barrier". A run notes those that
            its recipe sets.
        has_clock: Whether `steps` are those of one machine, so that the workers may end after fewer.
        round_updates: The updates that the aggregator combines at a time; None: one of each trainer.
        replica_groups: The sets of servers that hold copies of the same state. The run and its checkpoints need only
            one server of each set.
        corrects_codec: Later messages make up for what the codec has left out, so it needs no `error_feedback`.
        step_samples: The samples of a step, of all trainers together; None: each has one `batch`.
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
    sends_gradients: bool | None = None
    recombines_gradients: bool = False
    joins_batches: bool = False
    syncs_buffers_each_step: bool = False
    takes_turns: bool = False
    dropped_batches: int = 0
    ignores_shards: bool = False
    by_rows: bool = False
    pipelined: bool = False
    shards: Literal["states", "gradients", "parameters"] | None = None
    client_layers: tuple[int, int] | None = None
    synchronous_rounds: bool = False
    max_staleness: int | None = None
    damps_stale_replies: bool = False
    messages: Messages | None = None
    replaceable: bool = True
    exchange_use: ExchangeUse = ExchangeUse.CALL
    idle_settings: Mapping[str, str] = field(default_factory=dict, hash=False)
    has_clock: bool = False
    round_updates: int | None = None
    replica_groups: tuple[tuple[int, ...], ...] = ()
    step_samples: int | None = None
    corrects_codec: bool = False

    def __post_init__(self) -> None:
        """Derive `workload` from the plan's flags if it is not given; the default is "replicated"."""
        if self.workload:
            return
        if self.federated:
            workload = "federated"
        elif self.divided:
            workload = "divided"
        elif self.by_columns:
            workload = "columns"
        else:
            workload = "replicated"
        object.__setattr__(self, "workload", workload)

    @property
    def fault_tolerant(self) -> bool:
        """Whether the program itself continues when a rank fails, at least for some ranks."""
        return bool(self.may_leave)

    @property
    def replicated_ranks(self) -> frozenset[int]:
        """The servers whose whole state is also held by others."""
        return frozenset(rank for group in self.replica_groups for rank in group)


def with_plan[P: Callable[..., Any]](plan: Callable[..., Plan]) -> Callable[[P], P]:
    """Return a decorator that attaches a function `(size, *, ...) -> Plan` to a program.

    The function receives the program's own settings. It raises `RecipeError` if the program can't run on that many
    ranks with these settings.
    """

    def declare(program: P) -> P:
        """Store the planning function in the program's `plan` attribute."""
        program.plan = plan  # type: ignore[attr-defined]
        return program

    return declare


def with_traits[P: Callable[..., Any]](traits: Traits) -> Callable[[P], P]:
    """Return a decorator that attaches `Traits` to a program, as in `@with_traits(Traits(steps_locally=True))`."""

    def declare(program: P) -> P:
        """Store the traits in the program's `traits` attribute."""
        program.traits = traits  # type: ignore[attr-defined]
        return program

    return declare


def with_ending[P: Callable[..., Any]](model: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[[P], P]:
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
    ending = getattr(function, "ending", None)
    if ending is None:
        return None
    settings = _add_defaults(function, settings)
    taken = {}
    for name, parameter in signature(ending).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY:
            taken[name] = settings[name]
    return partial(ending, **taken)


def with_model_check[P: Callable[..., Any]](check: Callable[..., object]) -> Callable[[P], P]:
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
        check(training, **_add_defaults(function, settings))


def _add_defaults(function: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a program's settings together with the defaults of those that are not given."""
    defaults = function.__kwdefaults__ or {}
    return {**defaults, **settings}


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
    function, settings = _unwrap_settings(program)
    plan: Callable[..., Plan] | None = getattr(function, "plan", None)
    if plan is None:
        return Plan(trainers=size)
    return plan(size, **settings, **more)
