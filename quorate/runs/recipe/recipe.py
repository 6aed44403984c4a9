"""A recipe is a TOML file that describes a run; each of its tables configures one component.

A recipe is checked as a whole before the run starts. Command-line options say where a run happens, never what it
computes; the two exceptions are the number of workers and the seed, because they are varied most often.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import tomli_w
from pydantic import BaseModel, Field

from quorate.core import bundled, files, limits, registry
from quorate.core._program_traits import get_traits
from quorate.core._release_rules import ReleaseRules
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, nearest_file, suggestion
from quorate.core.prng import Rand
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
    table_name,
    validate_settings,
)
from quorate.core.user_modules import forget_changed
from quorate.exchange.adversary import Adversary
from quorate.exchange.aggregators import is_robust
from quorate.exchange.exchange import Exchange
from quorate.programs import Plan, make_plan
from quorate.runs.recipe import builders, regression_recipe, sizes
from quorate.runs.recipe._epochs import count_steps
from quorate.runs.recipe._partitions import divides_by_owner
from quorate.runs.recipe._run_parts import Consequence, RunOutline
from quorate.runs.recipe._used_settings import UnusedSetting, find_default_tables, find_unused, list_changed
from quorate.runs.recipe.schema import (
    DEFAULTS,
    OF_LISTS,
    OF_PROGRAM,
    PARTS,
    component_arguments,
    fill_defaults,
    refuse_misplaced,
    without_none,
)
from quorate.tasks import Task, TaskProperties
from quorate.tasks._properties import find_properties
from quorate.tasks.data.split_options import SplitOptions, use_split_options
from quorate.tasks.partitions import Partition, with_seed
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.tasks.models.identity import BaseIdentity

Seed = Annotated[int, Field(ge=0, lt=limits.SEED + 1)]

_EVALUATIONS = 50  # of a federation's model, by default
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
            stratum; see `quorate.tasks.data.split_options.SplitOptions`.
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

    def with_workers(self, workers: int) -> Recipe:
        """Return the recipe for another number of workers; a default cohort is capped at that number."""
        program = self.tables["program"]
        is_of_all = self._fits_regression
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
        kind = task.workload or ("replicated" if plan.divided and not divided else plan.workload)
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
        rules = self.rules
        seed = 0 if self.is_proven else self.seed
        held_out = self.tables["program"].get("held_out", 0.0)
        is_natural = divides_by_owner(self.tables, self.folder)
        options = SplitOptions(seed, held_out, is_natural, rules.old_splits, rules.before_0_5)
        with ExitStack() as stack:
            stack.enter_context(use_split_options(options))
            if rules.old_reading:
                from quorate.tasks.readers.old_reading import use_old_reading

                stack.enter_context(use_old_reading(True))
            task = builders.load_task(self.tables["task"], self.tables["program"], self.folder, data, self.base_model)
        builders.require_matching_task(task, self.tables, self.folder)
        task = registry.load_component("quorate.runs.workloads", self.plan(self.workers).workload)().adapt(self, task)
        task, stopping = self._with_validation_data(task)
        if isinstance(task, Task):
            training = task.training if self.gradients == TrainingSettings() else self.gradients
            if "accumulation" in self.self_check.plain:
                training = training.model_copy(update={"accumulate": 1})
            if "packing" in self.self_check.plain:
                task = replace(task, model=partial(_build_unpacked, task.model))
            buffers = self.buffers if self.buffers != BufferSettings() else task.buffers
            unfreeze = self.unfreeze.first_steps or task.unfreeze
            if unfreeze:
                builders.require_unfreezing(self.tables["program"]["name"], self.plan(self.workers))
            leaking = self.distance_correlation.weights or task.distance_correlation
            task = replace(task, training=training, buffers=buffers, early_stopping=stopping, rules=rules)
            return replace(task, unfreeze=unfreeze, distance_correlation=leaking)
        return task

    def _with_validation_data(self, task: Any) -> tuple[Any, EarlyStoppingSettings]:
        """Hold out validation data for tuning and early stopping.

        The returned settings keep what clients must hold out.
        """
        stopping, tuning = self.early_stopping, self.tables["task"].get(builders.VALIDATION_SHARE)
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
        program["steps"] = count_steps(self.epochs, batch, self.plan(self.workers), training, trainers)
        return replace(self, tables={**self.tables, "program": program}, epochs=None)

    def with_task(self, settled: Mapping[str, Any]) -> Recipe:
        """Return the recipe with task settings added that were derived from the data; see `quorate.tasks.Task`."""
        return replace(self, tables={**self.tables, "task": {**self.tables["task"], **settled}}) if settled else self

    @cached_property
    def partition(self) -> Partition:
        """The function that partitions the data among the workers."""
        table = dict(self.tables["partition"])
        has_own = "seed" in registry.settings(registry.find("partition", table["name"], self.folder))
        seed = (
            None
            if has_own or "seed" not in table
            else registry.convert_value("[partition] `seed`", Seed, table.pop("seed"))
        )
        found: Partition = registry.build("partition", table, folder=self.folder)
        if divides_by_owner(self.tables, self.folder) and self._fits_regression:
            found = partial(regression_recipe.divide_into_sites, found, self.tables["task"]["owner"])
        return found if seed is None else with_seed(found, seed)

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
    def chooses_codec(self) -> bool:
        """Whether the codec is `adaptive`: chosen for the machines of a run."""
        return registry.component_name(self.exchange.codec) == "adaptive"

    @cached_property
    def _adversary(self) -> Adversary | None:
        """Build the adversary from the recipe's `attack` table, once; None if there is no such table."""
        table = self.tables.get("attack")
        return None if table is None else registry.load_component(builders.TABLES, "attack")(self, table)

    def adversary(self, size: int) -> Adversary | None:
        """Return the adversary that carries out the [attack] in a run of `size` ranks; None without an attack.

        Raises:
            RecipeError: if there are not enough ranks.
        """
        found = self._adversary
        return None if found is None else found.with_trainers(self.plan(size).trainers)

    def attacked(self, exchange: Exchange, size: int) -> Exchange:
        """Return the exchange with the [attack]'s malicious workers assigned for a run of `size` ranks."""
        return exchange if exchange.adversary is None else replace(exchange, adversary=self.adversary(size))

    @cached_property
    def program(self) -> Any:
        """The program with its settings filled in: (node, training, exchange) -> coroutine."""
        part = registry.find("program", self.tables["program"]["name"], self.folder)
        table = self.tables["program"]
        if builders.leaves_training_to_task(self.tables, self.folder):
            table = {**table, "batch": "full"}  # a call of the training function counts as one step
        given = {name: self._build_program_argument(kind) for name, kind in component_arguments(part).items()}
        given |= {"study": self.study} if "study" in getattr(part, "given", ()) else {}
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
        )
        return find_unused(outline, self._changed_settings)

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
        return "workers" if alike else self.gradients.objective

    def needs_bits(self, size: int) -> bool:
        """Return whether a simulation must be bit-exact, rank by rank, because some results will be recomputed."""
        return self.plan(size).exact or self.record.commitments == "replies"

    def is_exact(self, size: int) -> bool:
        """Return whether a simulation computes ranks one by one, and so rounds as real processes do."""
        chosen = "exact" if "vectorising" in self.self_check.plain else self.simulator.batching
        return chosen == "exact" or (chosen == "auto" and (size <= _EXACT_UP_TO or self.needs_bits(size)))

    @property
    def steps(self) -> int | None:
        """The program's number of steps; None if it has no such setting, or while only its epochs are known."""
        if self.epochs is not None:
            return None
        steps = self.program.keywords.get("steps") if isinstance(self.program, partial) else None
        return steps if isinstance(steps, int) else None

    def to_toml(self, *, old_names: bool = False) -> str:
        """Return the whole recipe, defaults included, as TOML that gives this recipe again.

        Args:
            old_names: write settings by the names of version 0.1, for hashes, which must not change.
        """
        whole: dict[str, Any] = {"seed": self.seed, "workers": self.workers}
        whole |= {kind: table for kind, table in self.tables.items() if table}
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
            if key in _OPTIONAL and getattr(self, _FIELDS.get(key, key)) == SETTINGS[key]():
                continue
            table = getattr(self, _FIELDS.get(key, key)).model_dump(mode="json", exclude_none=True)
            if old_names:
                old = old_keys(SETTINGS[key])
                key, table = OLD_TABLES.get(key, key), {old.get(name, name): value for name, value in table.items()}
            whole[key] = table
        if self.epochs is not None:
            program = {key: value for key, value in self.tables["program"].items() if key != "steps"}
            whole["program"] = program | {"epochs": self.epochs}
        return tomli_w.dumps(without_none(whole))


def _build_unpacked(build: Callable[[], Any]) -> Any:
    """Build a model with sequence packing turned off, if it supports packing."""
    model = build()
    if hasattr(model, "use_plain_path"):
        model.use_plain_path()
    return model


def load(path: Path) -> Recipe:
    """Read a recipe from a TOML file.

    Args:
        path: the path of the file, or the name of a built-in recipe, e.g. `first_run`.

    Raises:
        RecipeError: if there is no such file, it is not valid TOML, or a value is wrong.
    """
    path, text = read_text(path)
    forget_changed()
    return parse(text, path.stem, path.resolve().parent)


def read_text(path: Path) -> tuple[Path, str]:
    """Return the resolved path and the text of a recipe file; see `load`."""
    path = bundled.file_or_ready("recipe", path)
    if path.suffix == ".py":
        raise RecipeError(
            f"`{path}` is a Python script, not a recipe",
            f'write a TOML file with name = "script" and file = "{path.name}" in [task], and give that',
        )
    try:
        return path, files.read_text(path)
    except FileNotFoundError as error:
        similar = nearest_file(path, {file.name for file in path.parent.glob("*.toml")})
        raise RecipeError(f"there is no recipe `{path}`", similar or "`quorate list` shows the ready ones") from error
    except OSError as error:
        is_run = (path / "run.json").is_file()
        hint = f"it is the folder of a run: quorate resume {files.quote_path(path)}" if is_run else None
        raise RecipeError(f"recipe `{path}` can't be read: {error}", hint) from error


def parse(text: str, name: str, folder: Path) -> Recipe:
    """Read a recipe from TOML text; see `load`."""
    return resolve(parse_tables(text, name), name, folder)


def parse_tables(text: str, name: str) -> dict[str, Any]:
    """Return the tables of a recipe's text, unchecked.

    Raises:
        RecipeError: if it is not valid TOML.
    """
    try:
        return files.parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        curly = "type straight quotation marks" if set(text) & set("\u2018\u2019\u201c\u201d\u201e") else None
        raise RecipeError(f"recipe `{name}` is not valid TOML: {error}", curly) from error


def resolve(whole: Mapping[str, Any], name: str, folder: Path) -> Recipe:
    """Validate a recipe's tables, fill in defaults, and return the `Recipe`; see `load`."""
    known = ["seed", "workers", *PARTS, *SETTINGS]
    for key in whole:
        if key not in known and key not in OLD_TABLES.values():
            raise RecipeError(f"unknown key `{key}` in recipe `{name}`", suggestion(key, known))
    seed = registry.convert_value("`seed`", Seed, whole.get("seed", 0))
    workers = registry.convert_value("`workers`", int, whole.get("workers", 8))
    if workers < 1:
        raise RecipeError(f"a run needs at least one worker, got workers = {workers}", "workers = 8")
    sizes.require_workers(workers)
    sizes.require_sizes(whole, folder)
    if "program" not in whole:
        raise RecipeError(f"recipe `{name}` has no [program]", suggestion("", registry.names("program")))
    is_regression = isinstance(whole["program"], Mapping) and _declares_regression(whole["program"], folder)
    whole = regression_recipe.add_defaults(whole, folder) if is_regression else whole
    tables: dict[str, Any] = {}
    for kind in PARTS:
        table = whole.get(kind, DEFAULTS.get(kind))
        if kind in OF_LISTS:
            if not isinstance(table, list) or not all(isinstance(each, Mapping) for each in table):
                raise RecipeError(f"{kind}s are written as [[{kind}]], one table each, in their order")
        elif kind == "learning_rate" and isinstance(table, list) and table:
            if not all(isinstance(each, Mapping) for each in table):
                raise RecipeError(
                    "learning rates are written as [[learning_rate]], one table each; they are multiplied"
                )
        elif table is not None and not isinstance(table, Mapping):
            raise RecipeError(f"`{kind}` must be a table, got {table!r}", f'[{kind}]\nname = "..."')
        if table is not None:
            tables[kind] = table
    program = registry.find("program", tables["program"].get("name"), folder)
    epochs = None
    accepted = registry.settings(program)
    if "epochs" in tables["program"] and "epochs" not in accepted and "steps" in accepted:
        tables["program"], epochs = _extract_epochs(tables["program"])
    refuse_misplaced(tables["program"], accepted)
    used = component_arguments(program).values()
    tables |= {kind: table for kind, table in find_default_tables(program).items() if kind not in whole}
    for kind in set(OF_PROGRAM) - set(used):
        if kind in whole:
            raise RecipeError(f"program `{tables['program']['name']}` has no use for [{kind}]", f"leave out [{kind}]")
        tables.pop(kind, None)
    has_own_training = builders.leaves_training_to_task(tables, folder)
    if "optimizer" in used and "optimizer" not in tables and not has_own_training:
        raise RecipeError(f"program `{tables['program']['name']}` needs an [optimizer]", builders.OPTIMIZER)
    written = {key: table_name(whole, key) for key in SETTINGS}
    if written["adversary"] in whole and "attack" not in tables:
        raise RecipeError(f"[{written['adversary']}] needs an [attack]", '[attack]\nname = "sign_flip"')
    settings = {
        _FIELDS.get(key, key): validate_settings(written[key], model, whole.get(written[key], {}))
        for key, model in SETTINGS.items()
    }
    if whole.get("early_stopping") == {}:  # so that it is noticed, as one with other keys than `metric` is
        settings["early_stopping"] = EarlyStoppingSettings(mode="auto")
    sizes.require_cluster(settings["cluster"])
    filled_in = {kind: fill_defaults(kind, table, folder) for kind, table in tables.items()}
    if has_own_training:
        from quorate.runs.recipe import own_training

        own_training.require_possible(whole, settings, folder)
        filled_in = own_training.without_local_steps(filled_in)
    is_default = "cohort" in filled_in["program"] and "cohort" not in tables["program"]
    if is_default and (is_regression or filled_in["program"]["cohort"] > workers):
        filled_in["program"]["cohort"] = workers  # a round of all clients, if there are few
    if is_regression:
        regression_recipe.refuse_without_effect(filled_in, settings, folder)
    recipe = Recipe(name, folder, seed, workers, filled_in, epochs=epochs, has_default_cohort=is_default, **settings)
    check(recipe)
    return _adjust_record_intervals(recipe)


def _declares_regression(program: Mapping[str, Any], folder: Path) -> bool:
    """Return whether the program that a [program] table names fits a regression."""
    return get_traits(registry.find("program", program.get("name"), folder)).fits_regression


def _adjust_record_intervals(recipe: Recipe) -> Recipe:
    """Return the recipe with its checkpoint and evaluation intervals rounded up to the program's barriers, as needed.

    Federations have few rounds, which take long: by default, the model is evaluated about 50 times.
    """
    plan, record = recipe.plan(recipe.workers), recipe.record
    rounds = recipe.program.keywords.get("rounds") if plan.federated else None
    if rounds is not None and "evaluate" not in record.model_fields_set:
        return replace(recipe, record=record.model_copy(update={"evaluate": max(1, rounds // _EVALUATIONS)}))
    asked = {"checkpoint": record.checkpoint, **({"evaluate": record.evaluate} if plan.evaluates_at_barriers else {})}
    possible = {name: -(-every // plan.barrier) * plan.barrier for name, every in asked.items()}
    return recipe if possible == asked else replace(recipe, record=record.model_copy(update=possible))


def _extract_epochs(program: Mapping[str, Any]) -> tuple[dict[str, Any], int]:
    """Return the program's table without `epochs`, and the number of epochs; `steps` is 1 until it is known."""
    if "steps" in program:
        raise RecipeError("[program] has `steps` and `epochs`", "leave out one of them")
    epochs = registry.convert_value("[program] `epochs`", int, program["epochs"], "epochs = 10")
    if epochs < 1:
        raise RecipeError(f"`epochs` is a number of passes over the training data; got {epochs}", "epochs = 10")
    return {key: value for key, value in program.items() if key != "epochs"} | {"steps": 1}, epochs


def check(recipe: Recipe) -> None:
    """Validate a recipe by building every component and checking that they fit together.

    Raises:
        RecipeError: if one can't be built, or they don't fit together.
    """
    part = registry.find("task", recipe.tables["task"].get("name"), recipe.folder)
    builders.task_function(recipe.tables["task"], recipe.folder, None)
    builders.require_kind(
        get_type_hints(part).get("return"), recipe.tables["task"], recipe.tables["program"], recipe.folder
    )
    _ = recipe.partition, recipe.exchange
    plan = recipe.plan(recipe.workers)
    if plan.replicated_data:
        builders.require_replicable(recipe.tables, recipe._adversary, recipe.epochs, recipe.folder)
    for setting in recipe._find_unused_settings(recipe.workers):
        if setting.consequence is Consequence.INVALID:
            raise setting.make_error(recipe.tables["program"]["name"])
    builders.require_possible_rules(recipe.buffers, recipe.early_stopping, recipe.tables["program"]["name"], plan)
    has_noise = recipe.privacy.noise_multiplier > 0 or recipe.privacy.example_noise_multiplier > 0
    if recipe.early_stopping.metric is not None and has_noise:
        raise RecipeError(
            "[early_stopping] selects a model by metrics that have no noise, which would break differential privacy",
            "leave out [early_stopping]",
        )
    if recipe.unfreeze.first_steps:
        builders.require_unfreezing(recipe.tables["program"]["name"], plan)
    if plan.collective and not plan.federated:
        builders.require_within_tolerance(recipe.exchange.aggregator, plan.trainers)
    adversary = recipe.adversary(recipe.workers)
    if adversary is not None and adversary.deviates and not plan.federated:
        name = recipe.tables["attack"]["name"]
        raise RecipeError(f"`{name}` is an attack by clients of a federation", 'name = "federated" in [program]')
    if recipe.needs_bits(recipe.workers) and recipe.simulator.batching == "vectorised":
        instead = "tolerance = 0.01 in [program]" if plan.exact else 'commitments = "digests" in [record]'
        raise RecipeError(
            "replies will be recomputed and must be bit-identical, but vectorised clients round differently",
            f'batching = "exact" in [simulator], or {instead}',
        )
    keywords = recipe.program.keywords if isinstance(recipe.program, partial) else {}
    if "period" in recipe.tables:
        from quorate.training.sync_periods import stateful

        period = stateful(keywords["period"])
        period.due(period.init(), 1)
    if "learning_rate" in recipe.tables:
        keywords["learning_rate"](0, recipe.workers)
    if "topology" in recipe.tables:
        from quorate.exchange import topology_checks

        topology_checks.row(keywords["topology"], 0, recipe.workers, 0)
    steps = recipe.steps
    if steps is not None and steps < 1:
        raise RecipeError(f"`steps` must be at least 1, got {steps}", "steps = 300")
    if recipe.availability is not None:
        recipe.availability(0, Rand(recipe.seed)).next_change(0.0)
    if not plan.collective:
        builders.require_collective_communication(recipe.exchange, recipe.tables["program"]["name"])
    if recipe.study != StudySettings():
        import_module("quorate.runs.validation.checks").check_settings(recipe)  # which imports this module
