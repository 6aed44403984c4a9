"""Finds out which of a recipe's components a program really calls, by simulating its first steps.

Calls are seen by a profile function, not by wrappers. So the program receives the components themselves, and may reach
them in any way: through the exchange's methods, through its attributes, or in an exchange of its own.

A recipe is refused if the trial ends before the program has applied one of its tables; see `try_own_program` for the
exceptions. The exchange's methods apply these tables:

- `exchange(...)`: [[codec]], [aggregator], [[pre_aggregator]], [attack], [collective] and [sparse_collective].
- `exchange.encode`: [[codec]]; without a codec, an [attack] with `knowledge = "own"`.
- `exchange.combine`: [aggregator], [[pre_aggregator]], and any other [attack] on updates.

The trial is given up after 10,000 steps of all workers together, and sooner for a large model. It is skipped if
the workers have over 100 million parameters together. A `Plan` that declares `exchange_use` is checked even then.
"""

from __future__ import annotations

import inspect
import sys
import warnings
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from functools import partial
from types import CodeType, FrameType
from typing import Any, NamedTuple

from quorate.core import registry
from quorate.core.trees import Tree
from quorate.exchange.codecs.identity import Identity
from quorate.runs.open_run import build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.schema import OF_LISTS, UNNAMED, component_arguments
from quorate.runs.recorder import IntervalRecorder
from quorate.runs.workload import workload_for_recipe
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training
from quorate.training.trial_pass import isolate

_MOST_COMMITS = 10_000  # steps of all workers together
_MOST_ENTRIES = 10**9  # of their gradients together
_LEAST_STEPS = 10  # a model for which fewer are affordable may not fit into the memory once for each worker

Functions = set[CodeType]


class Uncalled(NamedTuple):
    """The result of a trial.

    Args:
        tables: The tables whose components were not called.
        steps: The number of steps after which the trial was given up; None if the program ran to its end.
    """

    tables: list[str]
    steps: int | None = None


class _TrialOver(Exception):
    """Ends a trial before the program's last step."""


class _CallWatcher(IntervalRecorder):
    """Crosses out the tables whose functions are called, and ends the simulation when none is left."""

    def __init__(self, recipe: Recipe, functions: Mapping[str, Functions], most_steps: int) -> None:
        super().__init__(recipe.record)
        self.uncalled = dict(functions)
        self._watched = {id(code) for codes in functions.values() for code in codes}  # hashing code is slow
        self._most_steps = most_steps

    def notice_call(self, frame: FrameType, event: str, argument: object) -> None:
        """Handle an event of `sys.setprofile`."""
        if event == "call" and id(frame.f_code) in self._watched:
            self.uncalled = {table: codes for table, codes in self.uncalled.items() if frame.f_code not in codes}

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
        """End the trial if all components have been called, or if it takes too long."""
        if not self.uncalled or step > self._most_steps:
            raise _TrialOver


def find_uncalled(recipe: Recipe, size: int, training: PreparedTask, tables: Collection[str]) -> Uncalled | None:
    """Simulate a program until it has called the components of some tables.

    The program may change the prepared task, which must be loaded again.

    Returns:
        The tables that are left; None if nothing was simulated.
    """
    functions = _list_functions(recipe, size, training, tables)
    most_steps = min(_MOST_COMMITS, _MOST_ENTRIES // max(1, training.layout.numel)) // size
    if not functions or most_steps < _LEAST_STEPS or sys.getprofile() is not None:
        return None
    watcher = _CallWatcher(recipe, functions, most_steps)
    with ExitStack() as stack:
        if isinstance(training, Training):
            stack.enter_context(isolate(training.gradient.objective, 0))
        stack.enter_context(warnings.catch_warnings(action="ignore"))  # the run gives them
        stack.callback(sys.setprofile, None)
        sys.setprofile(watcher.notice_call)
        try:
            workload_for_recipe(recipe, size)._simulate(recipe, size, training, watcher)
        except _TrialOver:
            return Uncalled(list(watcher.uncalled), most_steps)
        except Exception:  # the run reports the failure, with its rank and step
            return Uncalled([])
    return Uncalled(list(watcher.uncalled))


def _list_functions(recipe: Recipe, size: int, training: PreparedTask, tables: Collection[str]) -> dict[str, Functions]:
    """Return, for those of the tables that a program must call, the functions of which one call is enough."""
    exchange = build_run_exchange(recipe, size, training)
    functions = {
        "codec": _list_encoders(exchange.codec),
        "collective": _list_code(exchange.collective),
        "sparse_collective": _list_code(exchange.sparse_collective),
    }
    if exchange.needs_individual_updates:  # otherwise a collective's sum stands for the aggregator
        functions["aggregator"] = _list_code(exchange.aggregator)
        functions["pre_aggregator"] = functions["aggregator"]
    adversary = exchange.adversary
    if adversary is not None and adversary.forges and adversary.f:
        functions["attack"] = _list_methods(adversary.attack, ("forge", "forge_for"))
        functions["attack"] |= _list_methods(adversary, ("inject", "forge_update"))
    program = registry.find("program", recipe.tables["program"]["name"], recipe.folder)
    for argument, table in component_arguments(program).items():
        component = recipe.program.keywords[argument]
        if table in OF_LISTS:
            functions[table] = _list_encoders(component)
        elif table not in UNNAMED:
            functions[table] = _list_code(component)
    return {table: codes for table, codes in functions.items() if codes and table in tables}


def _list_encoders(codec: Any) -> Functions:
    """Return the code by which a codec encodes, and that of a codec which it wraps, since programs may unwrap it."""
    if codec is None or isinstance(codec, Identity):
        return set()
    own = _list_methods(codec, ("encode", "encode_in_one_pass", "meet"))
    return own | _list_encoders(getattr(codec, "codec", None))


def _list_code(component: Any) -> Functions:
    """Return the code of a function or of a callable object; of any other object, that of its public methods."""
    while isinstance(component, partial):
        component = component.func
    if inspect.isfunction(component):
        return {component.__code__}
    if callable(component):
        return _list_methods(component, ("__call__",))
    return _list_methods(component, [name for name in dir(component) if not name.startswith("_")])


def _list_methods(component: object, names: Collection[str]) -> Functions:
    """Return the code of those of the named methods that a component has."""
    methods = [getattr(type(component), name, None) for name in names]
    return {method.__code__ for method in methods if inspect.isfunction(method)}
