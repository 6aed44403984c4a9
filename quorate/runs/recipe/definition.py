"""The class `Recipe`: validated settings, and the components that are built from them on first use."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tomli_w
from pydantic import BaseModel, Field

from quorate.core import limits, registry
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.files import _format_recipe
from quorate.core.prng import Rand
from quorate.core.program_traits import get_traits
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import (
    OLD_TABLES,
    AdversarySettings,
    BufferSettings,
    ComparisonSettings,
    DiagnosisSettings,
    DistanceCorrelationSettings,
    EarlyStoppingSettings,
    FederationSettings,
    PrivacySettings,
    ProcessSettings,
    RecordSettings,
    SelfCheckSettings,
    SimulatorSettings,
    StudySettings,
    TrainingSettings,
    UnfreezeSettings,
    old_keys,
)
from quorate.exchange.adversary import Adversary
from quorate.exchange.aggregators import is_robust
from quorate.exchange.codecs.common.properties import is_placeholder
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan, make_plan
from quorate.runs.recipe import builders, regression_recipe, sizes
from quorate.runs.recipe.epochs import count_steps
from quorate.runs.recipe.partitions import divides_by_owner
from quorate.runs.recipe.run_parts import RunOutline
from quorate.runs.recipe.schema import (
    component_arguments,
    without_none,
)
from quorate.runs.recipe.used_settings import UnusedSetting, find_unused, list_changed
from quorate.tasks import Task, TaskProperties
from quorate.tasks.common.properties import find_properties
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data.training_facts import TrainingFacts, use_training_facts
from quorate.tasks.partitions import Partition, with_seed
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.tasks.models.identity import BaseIdentity

Seed = Annotated[int, Field(ge=0, lt=limits.SEED + 1)]

_VALIDATION_SHARE = 0.1  # of the training data, unless [early_stopping] sets `validation`
_EXACT_UP_TO = 16  # workers, unless [simulator] sets `batching`
SETTINGS: dict[str, type[BaseModel]] = {
    "cluster": Cluster,
    "simulator": SimulatorSettings,
    "processes": ProcessSettings,
    "record": RecordSettings,
    "federation": FederationSettings,
    "comparison": ComparisonSettings,
    "adversary": AdversarySettings,
    "training": TrainingSettings,
    "buffers": BufferSettings,
    "unfreeze": UnfreezeSettings,
    "distance_correlation": DistanceCorrelationSettings,
    "early_stopping": EarlyStoppingSettings,
    "privacy": PrivacySettings,
    "diagnosis": DiagnosisSettings,
    "self_check": SelfCheckSettings,
    "study": StudySettings,
}
_OPTIONAL = (
    "training",
    "buffers",
    "unfreeze",
    "distance_correlation",
    "early_stopping",
    "privacy",
    "diagnosis",
    "self_check",
    "study",
)
"""Tables that a stored recipe holds only if they change something: hashes of version 0.1 don't know them."""
_FIELDS = {"adversary": "hostile", "training": "gradients"}  # of `Recipe`, which has methods of these names


@dataclass(frozen=True)
class Recipe:
    """A fully validated recipe; creating it loads no data.

    Args:
        name: the name of the recipe, and of its runs' folders.
        folder: the folder of files that the recipe names.
        seed: the seed of all random numbers of a run.
        workers: the number of workers, unless the command line gives another.
        tables: the recipe's component tables, with defaults filled in.
        epochs: the number of epochs, which replaces the program's `steps` until the number of samples is known; see
            `with_steps`.
        base_model: the base model with which a stored run began; no other may be loaded.
        old_reading: whether the recipe belongs to a run of version 0.3 or earlier, whose tables are read as they were
            then, whose `fltrust` counts the trusted update, and whose homomorphic encryption uses OpenFHE.
        old_splits: whether the recipe belongs to a run that began before the rows of tables were split by seed and
            stratum; see `quorate.tasks.common.split_options.SplitOptions`.
        is_proven: whether the run has a proof. Its seed then follows from the data, so tables are split with seed 0.
        encryption_library: the library of homomorphic encryption with which a stored run began.
        has_default_cohort: whether the program's `cohort` is a default, which is capped at the number of workers.
        run_rules: the rules of the stored run, or of the server's run, to which the recipe belongs; see `rules`.
    """

    name: str
    folder: Path
    seed: int
    workers: int
    tables: Mapping[str, Any]
    cluster: Cluster = field(default_factory=Cluster)
    simulator: SimulatorSettings = field(default_factory=SimulatorSettings)
    processes: ProcessSettings = field(default_factory=ProcessSettings)
    record: RecordSettings = field(default_factory=RecordSettings)
    federation: FederationSettings = field(default_factory=FederationSettings)
    comparison: ComparisonSettings = field(default_factory=ComparisonSettings)
    hostile: AdversarySettings = field(default_factory=AdversarySettings)
    gradients: TrainingSettings = field(default_factory=TrainingSettings)
    buffers: BufferSettings = field(default_factory=BufferSettings)
    unfreeze: UnfreezeSettings = field(default_factory=UnfreezeSettings)
    distance_correlation: DistanceCorrelationSettings = field(default_factory=DistanceCorrelationSettings)
    early_stopping: EarlyStoppingSettings = field(default_factory=EarlyStoppingSettings)
    privacy: PrivacySettings = field(default_factory=PrivacySettings)
    epochs: int | None = None
    diagnosis: DiagnosisSettings = field(default_factory=DiagnosisSettings)
    base_model: BaseIdentity | None = field(default=None, compare=False)
    self_check: SelfCheckSettings = field(default_factory=SelfCheckSettings)
    old_reading: bool = field(default=False, compare=False)
    encryption_library: str | None = field(default=None, compare=False)
    has_default_cohort: bool = field(default=False, compare=False)
    study: StudySettings = field(default_factory=StudySettings)
    old_splits: bool = field(default=False, compare=False)
    is_proven: bool = field(default=False, compare=False)
    run_rules: ReleaseRules | None = field(default=None, compare=False)
    _received_weights: Path | None = field(default=None, compare=False)
    """At a client, the server's file that takes the place of `weights` in [task]."""
    _written_privacy: PrivacySettings | None = field(default=None, compare=False)
    """[privacy] before the defaults of a real federation were added; None if they weren't."""

    @property
    def rules(self) -> ReleaseRules:
        """The rules of earlier releases that apply: those of its run, and those that the recipe itself asks for."""
        rules = self.run_rules
        if rules is None:
            asks_for_0_3 = self.tables["task"].get("preprocessing") == "0.3" and self.task_properties.reads_table
            rules = ReleaseRules(old_reading=asks_for_0_3)
        old_reading = rules.old_reading or self.old_reading
        return replace(rules, old_reading=old_reading, old_splits=rules.old_splits or self.old_splits)

    @property
    def _fits_regression(self) -> bool:
        """Whether the program declares that it fits a regression."""
        return _declares_regression(self.tables["program"], self.folder)

    @property
    def _evaluates_model(self) -> bool:
        """Whether the program declares that it only scores an existing model."""
        return _declares_evaluation(self.tables["program"], self.folder)

    def _require_stored_encoding(self) -> None:
        """Refuse to evaluate a model of a table with an encoding that is derived from other rows than its own."""
        if self._evaluates_model and self.task_properties.reads_table and not self.tables["task"].get("features"):
            raise RecipeError(
                "a model of a table needs the encoding with which it was trained, and `weights` in [task] is no run"
                " of this task",
                "name the folder of its run as `weights`, or copy [[task.features]] from that run's recipe.toml",
            )

    def _without_weights(self) -> Recipe:
        """Return the recipe without `weights` in [task]."""
        task = {key: value for key, value in self.tables["task"].items() if key != builders.WEIGHTS}
        return replace(self, tables={**self.tables, "task": task}, _received_weights=None)

    def with_workers(self, workers: int) -> Recipe:
        """Return the recipe for another number of workers; a default cohort is capped at that number."""
        program = self.tables["program"]
        is_of_all = self._fits_regression or self._evaluates_model
        if self.has_default_cohort and (is_of_all or program.get("cohort", 0) > workers):
            return replace(self, workers=workers, tables={**self.tables, "program": {**program, "cohort": workers}})
        return replace(self, workers=workers)

    def training(self, size: int, data: Path | None, device: str = "cpu", *, divided: bool = False) -> PreparedTask:
        """Load the task, and partition its data among the ranks that train.

        Args:
            divided: whether to avoid building the whole model if the program splits it across workers, as a run does.
        """
        plan = self.plan(size)
        if not (plan.divided and divided):
            sizes.require_transformer(self.tables["task"], self.folder)
        return self.prepare(self._load(data), size, device, divided=divided)

    def prepare(self, task: Any, size: int, device: str = "cpu", *, divided: bool = False) -> PreparedTask:
        """Build the model of a task that `load_any_task` has returned, and partition its data; see `training`."""
        plan = self.plan(size)
        if task.workload:
            kind = task.workload
        elif plan.divided and not divided:
            kind = "replicated"
        else:
            kind = plan.workload
        prepared: PreparedTask = registry.load_component("quorate.runs.workloads", kind)().load(
            self, task, size, device
        )
        return prepared

    @property
    def rand(self) -> Rand:
        """The random stream of a run."""
        return Rand(self.seed)

    def poisoned(self, training: Training, size: int | None = None) -> Training:
        """Poison the malicious workers' data in place, as the [attack] specifies, and return the prepared task.

        Args:
            size: number of ranks; None for the recipe's.
        """
        adversary = self.adversary(size or self.workers)
        if adversary is not None:
            adversary.poison(training)
        return training

    def task(self, data: Path | None) -> Task:
        """Load the task, which must have a model that is replicated on all workers; see `training`."""
        task = self._load(data)
        if task.workload:
            raise RecipeError(
                f"`{self.tables['program']['name']}` trains {task.called}, which elastic runs don't support",
                "leave out --elastic and joining workers",
            )
        dense: Task = task
        return dense

    @cached_property
    def task_properties(self) -> TaskProperties:
        """The properties that the task declares."""
        return find_properties(self.tables["task"]["name"], self.folder)

    def at_one_site(self) -> Recipe:
        """Return the recipe that loads all of a table's files as one site's data, where equal ids mean one person."""
        if not self.task_properties.reads_table:
            return self
        return replace(self, tables={**self.tables, "partition": {"name": "iid"}})

    def load_any_task(self, data: Path | None) -> Any:
        """Load the task, of any workload, with the settings of the recipe; its model is not built yet."""
        return self._load(data)

    def _load(self, data: Path | None) -> Any:
        """Load the task and apply the recipe's settings to it: data splits, gradients, buffers and early stopping."""
        if self._received_weights is not None:
            return replace(self._without_weights()._load(data), weights=self._received_weights)
        rules = self.rules
        seed = 0 if self.is_proven else self.seed
        held_out = self.tables["program"].get("held_out", 0.0)
        is_natural = divides_by_owner(self.tables, self.folder)
        options = SplitOptions(seed, held_out, is_natural, rules.old_splits, rules.before_0_5, rules.before_0_6)
        options = options._replace(before_0_8=rules.before_0_8, before_0_10=rules.before_0_10)
        options = options._replace(only_evaluates=self._evaluates_model)
        with ExitStack() as stack:
            stack.enter_context(use_split_options(options))
            if self.task_properties.reads_table:
                stack.enter_context(use_training_facts(self._describe_training()))
            if rules.old_reading:
                from quorate.tasks.readers.old_reading import use_old_reading

                stack.enter_context(use_old_reading(True))
            task = builders.load_task(self.tables["task"], self.tables["program"], self.folder, data, self.base_model)
        builders.require_matching_task(task, self.tables, self.folder)
        task = registry.load_component("quorate.runs.workloads", self.plan(self.workers).workload)().adapt(self, task)
        task, stopping = self._with_validation_data(task)
        if not isinstance(task, Task):
            return task
        return self._override_task_settings(task, stopping)

    def _describe_training(self) -> TrainingFacts:
        """Return what a table must know of the other tables to derive its settings."""
        optimizer = self.program.keywords.get("optimizer")
        is_tuned = self.tables["task"].get(builders.VALIDATION_SHARE) is not None
        return TrainingFacts(
            is_federated=self._has_private_data,
            has_noise=self.privacy.noise_multiplier > 0 or self.privacy.example_noise_multiplier > 0,
            scores_training_rows=bool(self.study.folds or self.study.leave_one_site_out or is_tuned),
            adaptive_lr=optimizer.lr if getattr(optimizer, "adaptive", False) else None,
        )

    def _override_task_settings(self, task: Task, stopping: EarlyStoppingSettings) -> Task:
        """Return a task with the settings that the recipe gives in place of its own, and the self-check's fallbacks."""
        training = task.training
        if self.gradients != TrainingSettings():
            training = self.gradients
        if "accumulation" in self.self_check.plain:
            training = training.model_copy(update={"accumulate": 1})
        if "packing" in self.self_check.plain:
            task = replace(task, model=partial(_build_unpacked, task.model))
        buffers = task.buffers
        if self.buffers != BufferSettings():
            buffers = self.buffers
        unfreeze = self.unfreeze.first_steps or task.unfreeze
        if unfreeze:
            builders.require_unfreezing(self.tables["program"]["name"], self.plan(self.workers))
        distance_correlation = self.distance_correlation.weights or task.distance_correlation
        if training.nopeek_statistic != "corrected" and not distance_correlation:
            raise RecipeError(
                f'[training] has nopeek_statistic = "{training.nopeek_statistic}", but no layer has NoPeek\'s loss',
                "name a layer and its weight in [distance_correlation], or leave out `nopeek_statistic`",
            )
        return replace(
            task,
            training=training,
            buffers=buffers,
            early_stopping=stopping,
            rules=self.rules,
            unfreeze=unfreeze,
            distance_correlation=distance_correlation,
        )

    def _with_validation_data(self, task: Any) -> tuple[Any, EarlyStoppingSettings]:
        """Hold out validation data for tuning and early stopping.

        The returned settings keep what clients must hold out.
        """
        stopping = self.early_stopping
        share = stopping.validation
        if share is None and stopping.metric is not None and not self.rules.before_0_10:
            share = _VALIDATION_SHARE
        stopping = stopping.model_copy(update={"validation": share or None})
        tuning = self.tables["task"].get(builders.VALIDATION_SHARE)
        if tuning is None and stopping.validation is None:
            return task, stopping
        from quorate.tasks.data.validation import hold_out, use_validation_as_test

        by_owner = not divides_by_owner(self.tables, self.folder)
        if tuning is not None:
            task = use_validation_as_test(hold_out(task, tuning, by_owner=by_owner), task)
        if stopping.validation is None or (self.plan(self.workers).federated and task.validation is None):
            return task, stopping
        return hold_out(task, stopping.validation, by_owner=by_owner), stopping.model_copy(update={"validation": None})

    def with_steps(self, training: PreparedTask, trainers: int | None = None) -> Recipe:
        """Return the recipe with `epochs` converted to steps; an epoch is one joint pass of all workers over the data.

        Args:
            trainers: the initial number of training workers, if it may change later; None for that of `training`.
        """
        if self.epochs is None:
            return self
        program = dict(self.tables["program"])
        batch = program.get("batch", 32)
        plan = self.plan(self.workers)
        if plan.has_clock:  # which counts the steps of one machine
            trainers = 1
        program["steps"] = count_steps(self.epochs, batch, plan, training, trainers)
        return replace(self, tables={**self.tables, "program": program}, epochs=None)

    def with_task(self, settled: Mapping[str, Any]) -> Recipe:
        """Return the recipe with task settings added that were derived from the data; see `quorate.tasks.Task`."""
        if settled:
            return replace(self, tables={**self.tables, "task": {**self.tables["task"], **settled}})
        return self

    @cached_property
    def partition(self) -> Partition:
        """The function that partitions the data among the workers."""
        table = dict(self.tables["partition"])
        has_own = "seed" in registry.settings(registry.find("partition", table["name"], self.folder))
        seed = None
        if "seed" in table and not has_own:
            seed = registry.convert_value("[partition] `seed`", Seed, table.pop("seed"))
        found: Partition = registry.build("partition", table, folder=self.folder)
        if divides_by_owner(self.tables, self.folder) and self._fits_regression:
            found = partial(regression_recipe.divide_into_sites, found, self.tables["task"]["owner"])
        if seed is None:
            return found
        return with_seed(found, seed)

    @cached_property
    def availability(self) -> Any:
        """The model of when a simulated federation's clients are available; None: always."""
        table = self.tables.get("availability")
        if table is None:
            return None
        part = registry.find("availability", table.get("name"), self.folder)
        given = {"folder": self.folder} if "folder" in registry.settings(part) else {}
        return registry.build("availability", table, given, self.folder)

    @cached_property
    def exchange(self) -> Exchange:
        """The `Exchange` that encodes, transmits and aggregates updates; `attacked` adds a run's malicious workers."""
        tables = self.tables
        if self.old_reading and tables["aggregator"]["name"] == "fltrust":
            tables = {**tables, "aggregator": {"count_own": True, **tables["aggregator"]}}
        privacy = builders.select_library(self.privacy, "openfhe" if self.old_reading else self.encryption_library)
        return builders.build_exchange(tables, self.folder, self._adversary, privacy, self.cluster)

    @property
    def _has_own_program(self) -> bool:
        """Whether the program is the user's, so that no test of ours has verified it."""
        return not registry.exists("program", self.tables["program"]["name"])

    @property
    def chooses_codec(self) -> bool:
        """Whether the codec is `adaptive`: chosen for the machines of a run."""
        return is_placeholder(self.exchange.codec)

    @cached_property
    def _adversary(self) -> Adversary | None:
        """Build the adversary from the recipe's `attack` table, once; None if there is no such table."""
        table = self.tables.get("attack")
        if table is None:
            return None
        adversary: Adversary = registry.load_component(builders.TABLES, "attack")(self, table)
        return adversary

    def adversary(self, size: int) -> Adversary | None:
        """Return the adversary that carries out the [attack] in a run of `size` ranks; None without an attack.

        Raises:
            RecipeError: if there are not enough ranks.
        """
        found = self._adversary
        if found is None:
            return None
        return found.with_trainers(self.plan(size).trainers)

    def attacked(self, exchange: Exchange, size: int) -> Exchange:
        """Return the exchange with the [attack]'s malicious workers assigned for a run of `size` ranks."""
        if exchange.adversary is None:
            return exchange
        return replace(exchange, adversary=self.adversary(size))

    @cached_property
    def program(self) -> Any:
        """The program with its settings filled in: (node, training, exchange) -> coroutine."""
        part = registry.find("program", self.tables["program"]["name"], self.folder)
        table = self.tables["program"]
        if builders.leaves_training_to_task(self.tables, self.folder):
            table = {**table, "batch": "full"}  # a call of the training function counts as one step
        given = {name: self._build_program_argument(kind) for name, kind in component_arguments(part).items()}
        if "study" in getattr(part, "given", ()):
            given["study"] = self.study
        return registry.build("program", table, given, self.folder)

    def machines(self, stages: int) -> Any:
        """Return the machines of a pipeline with `stages` stages; see `quorate.programs.cuts.Pipeline`."""
        return registry.load_component(builders.TABLES, "machines")(self, stages)

    def _build_program_argument(self, kind: str) -> Any:
        """Build the component of one kind that the program takes as an argument, from its table."""
        if kind not in self.tables and builders.leaves_training_to_task(self.tables, self.folder):
            from quorate.training.lr_schedules.constant import constant
            from quorate.training.own_code import NoOptimizer

            return {"optimizer": NoOptimizer(), "learning_rate": constant}[kind]
        if kind in registry.files(builders.TABLES):
            return registry.load_component(builders.TABLES, kind)(self, self.tables[kind])
        return builders.build_component(kind, self.tables[kind], self.folder)

    def plan(self, size: int) -> Plan:
        """Return the `Plan` of how the program uses `size` ranks; it is cached.

        Raises:
            RecipeError: if the program can't run on `size` ranks.
        """
        if size not in self._plans:
            sizes.require_workers(size)
            plan = make_plan(self.program, size, exchange=self.exchange)
            builders._require_closed_ranks(self.exchange.collective, size, plan.trainers)
            if plan.by_columns:
                builders.require_parties(self.tables["task"], self.folder, size)
            self._plans[size] = plan
        return self._plans[size]

    @cached_property
    def _changed_settings(self) -> list[str]:
        """The tables, such as "codec", and the keys, such as "privacy.bits", that differ from their defaults."""
        settings = {key: getattr(self, _FIELDS.get(key, key)) for key in SETTINGS}
        return list_changed(self.tables, settings, self.folder)

    def _find_unused_settings(self, size: int, members_change: bool = False) -> list[UnusedSetting]:
        """Return the changed settings that no part of a run of `size` ranks reads."""
        program = registry.find("program", self.tables["program"]["name"], self.folder)
        outline = RunOutline(
            size=size,
            plan=self.plan(size),
            arguments=list(component_arguments(program).values()),
            members_change=members_change,
            length=self.steps or self.tables["program"].get("rounds"),
            exchange=self.exchange,
            training=self.gradients,
            privacy=self.privacy,
            model=self.tables["task"].get("model"),
            model_settings=self.task_properties.model_settings,
        )
        return find_unused(outline, self._changed_settings)

    def _shards_optimizer_state(self, size: int) -> bool:
        """Return whether each worker has the only copy of a part of the optimizer's state; plain SGD has no state."""
        optimizer = self.program.keywords.get("optimizer")
        return self.plan(size).shards is not None and optimizer is not None and optimizer.without_clipping.plain is None

    def require_training(self, what: str) -> None:
        """Refuse a program that only computes statistics.

        Args:
            what: The subject of the message, such as "`quorate advise`".

        Raises:
            RecipeError: With what the program can do.
        """
        if not self.plan(self.workers).trains:
            name = self.tables["program"]["name"]
            raise RecipeError(
                f"{what} needs a model that is trained by steps, but `{name}` adds up exact sums",
                "`quorate check`, `run` and `federation serve` take this recipe; [study] validates its model",
            )

    @property
    def _has_private_data(self) -> bool:
        """Whether the run is a federation whose clients have data of their own."""
        plan = self.plan(self.workers)
        return plan.federated and not plan.replicated_data

    @property
    def compares_clients(self) -> bool:
        """Whether the model is compared with those that clients would have without the federation."""
        return self.comparison.clients > 0 and self._has_private_data and self.plan(self.workers).trains

    @cached_property
    def _plans(self) -> dict[int, Plan]:
        """Return the cache of plans by number of workers, which is empty at first."""
        return {}

    @property
    def objective(self) -> str:
        """The joint objective: "samples" for the mean loss over all samples, "workers" for the mean over workers."""
        alike = is_robust(self.exchange.aggregator) or self.privacy.noise_multiplier > 0
        if alike:
            return "workers"
        return self.gradients.objective

    def needs_bits(self, size: int) -> bool:
        """Return whether a simulation must be bit-exact, rank by rank, because some results will be recomputed."""
        return self.plan(size).exact or self.record.commitments == "replies"

    def is_exact(self, size: int) -> bool:
        """Return whether a simulation computes ranks one by one, and so rounds as real processes do."""
        if "vectorising" in self.self_check.plain:
            return True
        if self.simulator.batching == "auto":
            return size <= _EXACT_UP_TO or self.needs_bits(size)
        return self.simulator.batching == "exact"

    @property
    def steps(self) -> int | None:
        """The program's number of steps; None if it has no such setting, or while only its epochs are known."""
        if self.epochs is not None:
            return None
        steps = self.program.keywords.get("steps") if isinstance(self.program, partial) else None
        if isinstance(steps, int):
            return steps
        return None

    def to_toml(self, *, old_names: bool = False) -> str:
        """Return the whole recipe, defaults included, as TOML that gives this recipe again.

        Args:
            old_names: write settings by the names of version 0.1, for hashes, which must not change.
        """
        whole: dict[str, Any] = {"seed": self.seed, "workers": self.workers}
        whole |= {kind: table for kind, table in self.tables.items() if table}
        if "plan" in self.tables["task"] and self._fits_regression:  # at the top, as in the texts of stored hashes
            whole["task"] = dict(whole["task"])
            whole["plan"] = whole["task"].pop("plan")
        for key in SETTINGS:
            if key == "comparison" and not self._has_private_data:
                continue
            if (
                key == "federation"
                and self.federation == FederationSettings()
                and not self.plan(self.workers).federated
            ):
                continue
            if key == "adversary" and "attack" not in self.tables:
                continue
            is_stated = key == "privacy" and self.privacy._decides_masks and not old_names
            if key in _OPTIONAL and getattr(self, _FIELDS.get(key, key)) == SETTINGS[key]() and not is_stated:
                continue
            table = getattr(self, _FIELDS.get(key, key)).model_dump(mode="json", exclude_none=True)
            if old_names:
                old = old_keys(SETTINGS[key])
                key = OLD_TABLES.get(key, key)
                table = {old.get(name, name): value for name, value in table.items()}
            whole[key] = table
        if self.epochs is not None:
            program = {key: value for key, value in self.tables["program"].items() if key != "steps"}
            whole["program"] = program | {"epochs": self.epochs}
        if old_names:
            return tomli_w.dumps(without_none(whole))
        if "evaluate" not in self.record.model_fields_set:  # the default depends on the data
            del whole["record"]["evaluate"]
        if "privacy" in whole and not self.privacy._decides_masks:  # the default depends on where the recipe runs
            del whole["privacy"]["secure_aggregation"]
        return _format_recipe(without_none(whole))


def _build_unpacked(build: Callable[[], Any]) -> Any:
    """Build a model with sequence packing turned off, if it supports packing."""
    model = build()
    if hasattr(model, "use_plain_path"):
        model.use_plain_path()
    return model


def _declares_evaluation(program: Mapping[str, Any], folder: Path) -> bool:
    """Return whether the program that a [program] table names only scores a model."""
    return get_traits(registry.find("program", program.get("name"), folder)).evaluates_model


def _declares_regression(program: Mapping[str, Any], folder: Path) -> bool:
    """Return whether the program that a [program] table names fits a regression."""
    return get_traits(registry.find("program", program.get("name"), folder)).fits_regression
