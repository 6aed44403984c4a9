"""Makes a recipe a reproducible training procedure: any program with all its workers, replayed on the simulator.

A run on real processes is bit-identical to the simulation, so both can be verified here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from quorate.core.digests import digest_of_json
from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.core.program_traits import get_traits
from quorate.core.release_rules import RULES_OF_0_4, RULES_OF_0_5, RULES_OF_0_7, RULES_OF_0_9, began_before
from quorate.core.trees import Tree, branch, leaves, nest
from quorate.core.version import VERSION
from quorate.engines import NullRecorder
from quorate.engines.simulator.batching import Batching
from quorate.proofs.claim import Claim, Job, differing_settings
from quorate.proofs.procedure import data_root
from quorate.proofs.state import REST, WEIGHTS, State, digest_of_state
from quorate.proofs.store import read_tensors
from quorate.runs.engines.simulator import resolve_fault_schedule, restarts_on_member_change, simulate_recipe
from quorate.runs.proofs.corrections import explain_correction
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workload import workload_for_recipe
from quorate.tasks import Data, Task
from quorate.tasks.data.test_share import fill_test_share
from quorate.training.sync_periods import stateful
from quorate.training.training import Training

_SHARED, _OWN = "shared", "own"
_PARAMETERS = "parameters"
_PART_OF_MODEL = re.compile(rf"^{REST}(?={_OWN}\.\d+\.(part|shares)(\.|$))")  # weights of a divided model
_CHANGING_MEMBERS = (  # problem and hint
    "workers leave or join at given clock times",
    "leave out the events `crash`, `join` and `cut` in [cluster]",
)
_NOT_DECLARED = ("availability",)
_NOT_IN_0_2 = [  # (part, setting, default): declared since version 0.3, as they are not marked with `registry.ADDED`
    ("easgd", "barrier", 100),
    ("parameter_server", "barrier", 100),
    ("error_feedback", "decay", 1.0),
    *(("vertical_table", *each) for each in (("site", "site.toml"), ("sheet", ""), ("encoding", ""))),
]
_NOT_IN_0_1 = [*_NOT_IN_0_2, ("cifar10", "normalization", "group")]


class RecipeProcedure:
    """A recipe's training run as a `Procedure`, which proofs of training record and replay.

    Args:
        recipe: the recipe; its seed has no effect, because the proof's seed is used.
        size: number of workers.
        data: the folder of data sets.

    Raises:
        RecipeError: if the recipe's training is not reproducible; the hint names a setting that is.
    """

    old_rules = False
    """Whether it trains as versions 0.1 and 0.2 did; see `quorate.runs.run_folder.has_old_rules`."""
    rules = "those of versions 0.1 and 0.2"
    """The description of the training rules, for the case that they are those of an earlier version."""
    _omitted: Sequence[tuple[str, str, Any]] = ()

    def __init__(self, recipe: Recipe, size: int, data: Path | None) -> None:
        """Wrap a recipe as a replayable procedure; raise `RecipeError` if its run is not reproducible."""
        plan, steps = recipe.plan(size), recipe.steps
        if plan.federated:
            raise RecipeError(
                "a federation can't be proven as a whole, because its clients keep their data",
                "audits = 1 in [program], which recomputes random replies of clients",
            )
        name, period = recipe.tables["program"]["name"], recipe.program.keywords.get("period")
        if recipe.epochs is not None:
            raise RecipeError(
                "a proof needs a number of steps, not of epochs", "`steps` instead of `epochs` in [program]"
            )
        if steps is None or plan.by_rows:
            raise RecipeError(f"the program `{name}` does not support proofs", 'name = "synchronous_sgd" in [program]')
        if plan.nondeterministic or (period is not None and "control" in stateful(period).needs):
            raise RecipeError(
                f"the result of `{name}` depends on the order in which messages arrive, so that it can't be reproduced",
                "a program and a period that don't depend on time, e.g. `staleness = 0`",
            )
        if recipe.program.keywords.get("load_balancing"):
            raise RecipeError(
                "samples are divided by measured speeds, which can't be reproduced",
                "load_balancing = false in [program]",
            )
        if recipe.program.keywords.get("secret_layers"):
            raise RecipeError(
                f"the result of `{name}` depends on secrets of the parties, so that it can't be reproduced",
                "secret_layers = false in [program]",
            )
        if recipe.chooses_codec:
            raise RecipeError(
                "the codec `adaptive` depends on the speed of the network, so that its choice can't be reproduced",
                "name a codec",
            )
        self.steps, self._recipe, self._size, self._data = steps, replace(recipe, is_proven=True), size, data
        self._training: tuple[Rand, Training] | None = None
        self.compares_bits = plan.needs_equal_machines
        self.secret_state = plan.secret_state
        """The names in the shared state that depend on secrets, and are left out of the proof."""

    def require_recordable(self, rand: Rand) -> None:
        """Reject, before training begins, a run whose honest proof would not be accepted.

        Raises:
            RecipeError: with the setting to change.
        """
        from quorate.runs.preparation import Launcher, prepare_run

        recipe, name = replace(self._recipe, seed=rand.seed), self._recipe.tables["program"]["name"]
        is_measured = recipe.tables.get("cut", {}).get("costs") == "measured"
        schedule = resolve_fault_schedule(recipe, self._size)
        obstacles = [
            (
                get_traits(recipe.program).chooses_strategy,
                f"`{name}` chooses by measured times",
                'name = "local_sgd" in [program]',
            ),
            (
                recipe.tables["program"].get("micro_batches") == "auto",
                "the number of micro-batches is chosen by measured times",
                "micro_batches = 4 in [program]",
            ),
            (is_measured, "the model is divided by measured times", "leave out `costs` in [cut]"),
            (restarts_on_member_change(recipe, schedule), *_CHANGING_MEMBERS),
        ]
        for applies, problem, hint in obstacles:
            if applies:
                raise RecipeError(f"this training can't be proven: {problem}", hint)
        training = self.training(rand)
        checked = prepare_run(recipe, self._size, lambda recipe: training, Launcher(simulated=False)).recipe
        if set(checked.self_check.plain) - set(recipe.self_check.plain) - {"vectorising"}:
            raise RecipeError(
                "this training can't be proven: the self-check changes its steps, which a verifier would not do",
                f"plain = {json.dumps(checked.self_check.plain)} in [self_check], for worker and verifier",
            )
        start, last = self.begin(rand), min(2, self.steps)
        end = self.replay(start, 0, 1, rand, 1)
        end = self.replay(end, 1, last, rand, 1) if last > 1 else end
        window = ReplayWindow(self._size, 0, last, start, 1, self.secret_state)
        self._simulate(rand, window)
        if any(each.start <= window.clock / last * self.steps for each in schedule.absences):
            raise RecipeError(f"this training can't be proven: {_CHANGING_MEMBERS[0]}", _CHANGING_MEMBERS[1])
        if digest_of_state(end) != digest_of_state(window.state):
            raise RecipeError(
                "this training can't be proven: its first steps are not bit-identical when repeated from a checkpoint",
                "a task and a program that keep all their state in checkpoints, and draw from the run's seed only",
            )

    @cached_property
    def _task(self) -> Task:
        """Load the recipe's task from the data folder, once."""
        return self._recipe.task(self._data)

    @property
    def data(self) -> Data:
        """Return the task's training data."""
        return self._task.train

    @property
    def device(self) -> torch.device:
        return torch.device("cpu")

    @property
    def declared(self) -> Mapping[str, Any]:
        """The tables of the recipe, and the cluster, on which the clock of a simulation depends."""
        tables = {name: table for name, table in self._recipe.tables.items() if name not in _NOT_DECLARED}
        cluster = digest_of_json(self._recipe.cluster.model_dump(mode="json")).hex()
        if self._recipe.task_properties.reads_table:
            tables["task"] = fill_test_share(tables["task"])
        if self._omitted:
            tables = json.loads(json.dumps(tables), object_hook=self._omit_newer_defaults)
        return {"workers": self._size, "cluster": cluster, **tables}

    def _omit_newer_defaults(self, table: dict[str, Any]) -> dict[str, Any]:
        """Return a table without the default settings that the earlier version did not declare."""
        return {key: value for key, value in table.items() if (table.get("name"), key, value) not in self._omitted}

    def choose_padding(self, claim: Claim) -> RecipeProcedure:
        """Return this procedure, or for a claim of version 0.5 or earlier, one that pads all texts to one length."""
        is_earlier = not claim.quorate or began_before({"quorate": claim.quorate}, 6)
        if not is_earlier or not self.data._is_ragged:
            return self
        old = RecipeProcedure(replace(self._recipe, run_rules=RULES_OF_0_5), self._size, self._data)
        old.rules = "those of versions up to 0.5 for padding texts"
        return old

    def choose_splits(self, job: Job) -> RecipeProcedure:
        """Return this procedure, or a variant that reads or splits tables as an earlier version did.

        The latest rules that give the job's data are chosen.
        """
        if not self._recipe.task_properties.reads_table or self._has_data_of(job):
            return self
        earlier = {
            "those of versions 0.8 and 0.9 for reading tables": replace(self._recipe, run_rules=RULES_OF_0_9),
            "those of versions 0.6 and 0.7 for reading tables": replace(self._recipe, run_rules=RULES_OF_0_7),
            "those of version 0.5 for reading tables": replace(self._recipe, run_rules=RULES_OF_0_5),
            "those of earlier versions for splitting tables": replace(
                self._recipe, run_rules=RULES_OF_0_4, old_splits=True
            ),
        }
        for rules, recipe in earlier.items():
            old = RecipeProcedure(recipe, self._size, self._data)
            old.rules = rules
            if old._has_data_of(job):
                return old
        return self

    def _has_data_of(self, job: Job) -> bool:
        """Return whether the training data are the job's. Each version refuses some tables that others read."""
        try:
            return data_root(self.data).hex() == job.data
        except DataError:
            return False

    def choose_reading(self, job: Job) -> RecipeProcedure:
        """Return this procedure, or a variant that reads files as versions up to 0.3 did.

        The variant is chosen if it alone matches the job.
        """
        if data_root(self.data).hex() == job.data:
            return self
        old = RecipeProcedure(replace(self._recipe, old_reading=True), self._size, self._data)
        old.rules = "those of versions up to 0.3 for reading tables and labels"
        return old if data_root(old.data).hex() == job.data else self

    def candidates(self, job: Job) -> list[RecipeProcedure]:
        """Return this procedure under the rules of each version that may have created the job.

        The current rules come first.
        """
        of_0_3 = self
        if self._recipe.tables["aggregator"]["name"] == "fltrust":
            of_0_3 = RecipeProcedure(replace(self._recipe, old_reading=True), self._size, self._data)
        for omitted in (_NOT_IN_0_2, _NOT_IN_0_1):
            old = copy(of_0_3)
            old.old_rules, old.rules, old._omitted, old._training = True, RecipeProcedure.rules, omitted, None
            if old.declared == job.declared and differing_settings(job.declared, self.declared):
                return [old]
        # These programs declare the same settings in all versions, but now weight workers by their samples.
        weighted = self._recipe.tables["program"]["name"] in ("gossip", "push_sum") and old.declared == job.declared
        if weighted and self.training(job.rand).replica_weights is not None:
            return [self, old]
        if of_0_3 is self:
            return [self]
        of_0_3.rules = "those of versions up to 0.3, whose `fltrust` counts the trusted update,"
        return [self, of_0_3]

    def explain_version(self, claim: Claim) -> str | None:
        """Return why an honest proof of the claim's version may differ from this version's results; None if not."""
        if claim.quorate == VERSION:
            return None
        if claim.quorate:
            return f"the proof is of version {claim.quorate}, whose results may differ; verify it with that version"
        return explain_correction(self._recipe, self._size, self.training(claim.job.rand))

    def explain_other_model(self) -> str | None:
        """Return why an honest worker may deliver a model other than the last step's; None if that can't happen."""
        if self._recipe.early_stopping.metric is None:
            return None
        return "[early_stopping] delivers the best model, but only the last one is proven; agree on a recipe without it"

    def rename_weights(self, state: State) -> State:
        """Return the state with the parts of a split model under "weights/"; commitments have them under "rest/"."""
        return {_PART_OF_MODEL.sub(WEIGHTS, name): each for name, each in state.items()}

    def training(self, rand: Rand) -> Training:
        """Return the task prepared with the proof's random stream; it is cached."""
        if self._training is None or self._training[0] != rand:
            training = replace(self._recipe, seed=rand.seed).training(self._size, self._data, divided=True)
            assert isinstance(training, Training)
            self._training = rand, training
        return self._training[1]

    def begin(self, rand: Rand) -> State:
        """Return the merged state of all workers before the first step, by starting a simulation."""
        window = ReplayWindow(self._size, 0, 0, None, self.steps, self.secret_state)
        self._simulate(rand, window)
        return window.state

    def replay(self, state: State, first: int, last: int, rand: Rand, every: int) -> State:
        """Simulate the run from `state` at step `first`, and return the state after step `last`."""
        window = ReplayWindow(self._size, first, last, state, every, self.secret_state)
        self._simulate(rand, window)
        return window.state

    def model_at(self, state: State, rand: Rand) -> State:
        """Return the tensors of the trained model, named as in `parameters.safetensors`."""
        returned = self._simulate(rand, ReplayWindow(self._size, self.steps, self.steps, state, self.steps))
        training, workload = self.training(rand), workload_for_recipe(self._recipe, self._size)
        if self._recipe.plan(self._size).divided:
            with TemporaryDirectory() as folder:
                workload.save(Path(folder), range(self._size), returned, training, True)
                workload.join_saved_parameters(Path(folder), self._size, None, training, True)
                return read_tensors(Path(folder) / "parameters.safetensors")
        parameters = workload.combine_rank_results(returned)
        views = {name.removeprefix("model."): view for name, view in training.layout.views(parameters).items()}
        return views | training.untrained_state(parameters)

    def untrained(self, rand: Rand) -> Set[str]:
        """Return the names of the tensors in `model_at` that training does not change.

        Version 0.1 did not store these tensors.
        """
        if self._recipe.plan(self._size).divided:
            return frozenset()
        training = self.training(rand)
        return training.untrained_state(training.initial()).keys()

    def _simulate(self, rand: Rand, window: ReplayWindow) -> Sequence[Any]:
        """Run the program until the window ends; return the results of its ranks if it finishes before."""
        training = self.training(rand)
        recipe = replace(self._recipe, seed=rand.seed)
        schedule = resolve_fault_schedule(recipe, self._size)
        if schedule.changes_members and not restarts_on_member_change(
            recipe, schedule
        ):  # no worker has left if the proof is complete
            recipe = replace(recipe, cluster=recipe.cluster.model_copy(update={"event": ()}))
        with suppress(ReplayEnded):
            exact = Batching(exact=True)
            return simulate_recipe(
                recipe, self._size, training, recorder=window, batching=exact, old_rules=self.old_rules
            )
        return ()

    def drawn(self, first: int, last: int, rand: Rand) -> bytes:
        """Return a digest of the random choices between steps `first` and `last`."""
        return digest_random_choices(first, last, rand)


def digest_random_choices(first: int, last: int, rand: Rand) -> bytes:
    """Return a digest that identifies the random choices of steps `first` to `last`, which follow from the seed."""
    return digest_of_json([rand.seed, first, last])


class ReplayEnded(Exception):
    """Raised to stop the simulation when a replay has reached its last step."""


class StateCollector:
    """Merges the states of all workers at a step; it copies them, because programs update their state in place.

    Args:
        count: number of workers that report their state here.
        on_complete: called with the step and the merged state.
        omitted: The names in the shared state that are left out.
    """

    def __init__(
        self, count: int, on_complete: Callable[[int, dict[str, Tensor]], None], omitted: Sequence[str] = ()
    ) -> None:
        self._count, self._on_complete, self._omitted = count, on_complete, omitted
        self._partial: dict[int, tuple[dict[str, Tensor], set[int]]] = {}
        self._steps_with_shared = set[int]()

    def add(self, step: int, rank: int, shared: Tree, own: Tree) -> None:
        """Add a worker's state for a step; the shared state is taken from the first worker that has any."""
        state, ranks = self._partial.setdefault(step, ({}, set()))
        if shared and step not in self._steps_with_shared:  # a server that does not train commits none
            self._steps_with_shared.add(step)
            state |= _tree_to_state(_SHARED, {name: each for name, each in shared.items() if name not in self._omitted})
        state |= _tree_to_state(f"{_OWN}.{rank}", own)
        ranks.add(rank)
        if len(ranks) == self._count:
            del self._partial[step]
            self._steps_with_shared.discard(step)
            self._on_complete(step, state)


class ReplayWindow(NullRecorder):
    """A recorder that starts all workers at step `first`, and stops them after step `last`.

    Args:
        state: the state after `first` steps; None: the initial state.
        every: steps between two checkpoints, at which some programs have a barrier.
        omitted: The names in the shared state that are left out.
    """

    def __init__(
        self, size: int, first: int, last: int, state: State | None, every: int, omitted: Sequence[str] = ()
    ) -> None:
        """Set up a recorder that starts all workers from `state` at step `first`, and stops them after `last`."""
        self._first, self._last, self._every = first, last, every
        self._start = None if state is None else _state_to_tree(state)
        self._collector = StateCollector(size, self._stop_replay, omitted)
        self.state: State = {}
        self.clock = 0.0
        """The simulated seconds until the last worker has reached the end of the window."""

    def _stop_replay(self, step: int, state: dict[str, Tensor]) -> None:
        """Store the merged state, and raise `ReplayEnded`."""
        self.state = state
        raise ReplayEnded

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return a rank's starting step and state from the window; without one, collect the initial state."""
        if self._start is None:
            self._collector.add(0, rank, shared, own)
            return 0, shared, own
        return self._first, branch(self._start, _SHARED), branch(branch(self._start, _OWN), str(rank))

    def should_checkpoint(self, step: int) -> bool:
        return step % self._every == 0 or step == self._last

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
        """At the window's last step, collect the rank's state and update the clock; ignore other steps."""
        if step == self._last:
            self.clock = max(self.clock, now)
            self._collector.add(step, rank, shared, own)


def _tree_to_state(prefix: str, tree: Tree) -> dict[str, Tensor]:
    """Flatten a tree into copies of its tensors, keyed by their names in a proof."""
    state = {}
    for name, tensor in leaves(tree, f"{prefix}."):
        group = WEIGHTS if name == f"{prefix}.{_PARAMETERS}" else REST
        state[f"{group}{name}"] = tensor.detach().cpu().clone()
    return state


def _state_to_tree(state: State) -> Tree:
    """Convert a proof's flat state back to a nested tree of tensor copies."""
    return nest({name.partition("/")[2]: tensor.clone() for name, tensor in state.items()})
