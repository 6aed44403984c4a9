"""The rows of the matrix: each registered program and its variants, with one copy, several, and one that leaves.

Most rows must give the plain loop's parameters. If a program declares that it joins its workers' batches, these have
distinct samples. Otherwise all samples are equal, so that averaging the workers' models changes nothing.

Some methods differ from a plain loop by design: Downpour adds up the workers' steps, outer momentum repeats early ones,
and asynchronous gradients are stale. With a tiny learning rate, their result is a weighted sum of the plain loop's
steps. Such a row's weights are measured once, by runs in which only one step has a learning rate.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from quorate.core import registry
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.program_traits import get_traits
from quorate.programs import Plan
from quorate.runs import run_folder
from quorate.runs.recipe.schema import component_arguments
from quorate.runs.run import simulate
from tests.commands import metrics
from tests.conformance.recipes.drawing import Tables, build_recipe, list_variants
from tests.conformance.settings import tasks
from tests.conformance.settings.plain_loop import PlainLoop, flatten
from tests.conformance.settings.tasks import BATCH
from tests.runs.check_lines import summary

TASKS = tasks.__name__
STEPS = 4
LR = 0.05
TINY_LR = 2e-4
COPIES = {"one": 1, "several": 2, "leaving": 3}
_SMALL_SETTINGS = {"batch": BATCH, "micro_batch": BATCH, "micro_batches": 2, "tau": 2, "secret_layers": False}
_SIZES = ("cohort", "concurrency", "buffer")
_NUMERIC_VARIANTS = {"staleness": 1, "servers": 2, "backup": 1, "local_steps": 2, "overlap": 1, "last": 1}
"""Numbers that select another path through a program that has them; flags and choices are found by their types."""
_PLAIN = PlainLoop()


class Refused(Exception):
    """`check` and `run` both refuse a recipe, with a remedy."""


class Outcome(NamedTuple):
    """A finished run."""

    model: nn.Module
    result: dict[str, Any]
    metrics: list[dict[str, Any]]
    notes: list[str]
    passes: list[tasks.Pass]


@dataclass
class Row:
    """A program with its workers.

    Args:
        setup: A key of `COPIES`.
        variant: Settings of the program that differ from the defaults.
        kind: The kind of task that the program trains.
    """

    program: str
    setup: str
    variant: Tables = field(default_factory=dict)
    workers: int = 1
    kind: str = "dense"

    def __str__(self) -> str:
        changes = [f"{name.partition('.')[2]}={value}" for name, value in self.variant.items()]
        return " ".join([self.program, *changes, self.setup])

    @cached_property
    def accepted(self) -> set[str]:
        """The program's own settings and tables."""
        program = registry.find("program", self.program)
        return {*registry.settings(program), *component_arguments(program).values()}

    @property
    def only_scores(self) -> bool:
        """Whether the program evaluates a given model."""
        return get_traits(registry.find("program", self.program)).evaluates_model

    @property
    def length_key(self) -> str:
        """The setting for the length of the run."""
        return "program.rounds" if "rounds" in self.accepted else "program.steps"

    @property
    def _optimizer_lifetime(self) -> int:
        """The steps after which the optimizer is reset by design, in each round or audited period; 0 for never."""
        if "rounds" in self.accepted:
            return 1
        return self._program_tables["program"].get("tau", 0)

    @cached_property
    def _program_tables(self) -> Tables:
        small = _SMALL_SETTINGS | {"steps": STEPS, "rounds": STEPS} | dict.fromkeys(_SIZES, self.workers)
        program = registry.find("program", self.program)
        tables = {
            "workers": self.workers,
            "program": {"name": self.program} | {key: small[key] for key in small.keys() & self.accepted},
            "task": {"name": f"{TASKS}:task", "kind": self.kind, "count": BATCH, "rows": "equal"},
        }
        if get_traits(program).fits_regression:
            return tables | {
                "task": {"name": "table", "file": str(Path(__file__).with_name("study.csv")), "target": "y"}
            }
        if self.only_scores:
            tables["program"]["split"] = "train"
            tables["task"] |= {"count": 20 * BATCH, "rows": "distinct", "weights": tasks.save_weights(self.kind, 0)}
        components = {
            "optimizer": {"name": "sgd", "lr": LR},
            "period": {"name": "every", "tau": 2},
            "site_period": {"name": "every", "tau": 1},
            "mesh": {"data": COPIES[self.setup]},
            "sites": {"ranks": [each.tolist() for each in torch.arange(self.workers).chunk(2)]},
        }
        return tables | {key: components[key] for key in component_arguments(program).values() if key in components}

    @cached_property
    def plan(self) -> Plan:
        """The properties that the program declares."""
        return build_recipe(self._program_tables, self.variant).plan(self.workers)

    @property
    def redistributes(self) -> bool:
        """Whether the samples of the worker that leaves are given to the others."""
        return self.setup == "leaving" and not self.plan.fault_tolerant and not self.plan.federated

    @cached_property
    def defaults(self) -> Tables:
        """The settings of this row's runs, unless a cell changes them."""
        plan = self.plan
        if not plan.trains:
            return {}
        settings = {
            "task.count": BATCH * plan.trainers,
            "task.rows": "equal",
            "record": {"metrics": 1, "evaluate": 0, "checkpoint": 0},
            "diagnosis.trials": 0,
            "self_check.enabled": False,  # it would turn off what it finds wrong
            "cluster.seconds_per_sample": 1 / BATCH,
        }
        if plan.joins_batches and not plan.dropped_batches and self.setup != "leaving":
            settings["task.rows"] = "distinct"
        if plan.federated and not plan.replicated_data:
            settings["comparison.clients"] = 0
        if "rule" in self.accepted and "program.rule" not in self.variant:
            settings["codec"] = [{"name": "bf16"}]  # the rule "auto" would choose one of two bits
        if self.setup == "leaving":  # in the second step
            settings["cluster.event"] = [{"at": 1.5, "kind": "crash", "ranks": [plan.trainers - 1]}]
        return settings

    def run(self, settings: Tables) -> Outcome:
        """Simulate the program with some settings, named "table" or "table.key"; None leaves out a key of [program].

        Raises:
            Refused: If the run is refused, and `check` says so, too.
        """
        settings = self.defaults | self.variant | settings
        program = self._program_tables["program"]
        kept = {key: value for key, value in program.items() if settings.get(f"program.{key}", value) is not None}
        tables = self._program_tables | {"program": kept}
        settings = {name: value for name, value in settings.items() if value is not None}
        if "file" in tables["task"]:  # a table has none of the tiny task's arguments
            own = {f"task.{key}" for key in registry.settings(tasks.task)}
            settings = {name: value for name, value in settings.items() if name not in own}
        notes = []
        tasks.PASSES.clear()
        with TemporaryDirectory() as name:
            folder = Path(name)
            more = {run_folder.WITHOUT_REPORT: "it takes longer than the run"}
            try:
                result = simulate(build_recipe(tables, settings), self.workers, folder, log=notes.append, more=more)
            except QuorateError as error:
                raise _confirm_refusal(tables, settings, error) from error
            if self.only_scores and all(name.startswith("task.") for name in settings.keys() - self.variant.keys()):
                return Outcome(nn.Identity(), json.loads((folder / "study.json").read_text()), [], notes, [])
            assert self.plan.trains, "a program without steps has accepted a setting of steps"
            model = self._load_model(folder, settings.get("task.feature", ""))
            return Outcome(model, result, metrics(folder), notes, list(tasks.PASSES))

    def _load_model(self, folder: Path, feature: str) -> nn.Module:
        model = tasks.build_model(self.kind, feature)
        saved = load_file(folder / "parameters.safetensors")
        if self.plan.by_rows:
            model.weight.data[saved["ids"]] = saved["rows"]
        else:
            assert not model.load_state_dict(saved, strict=False).unexpected_keys
        return model

    def make_rows(self, settings: Tables) -> tuple[Tensor, Tensor]:
        """Return the training data of a run with these settings."""
        settings = self.defaults | settings
        return tasks.make_rows(self.kind, settings["task.count"], settings["task.rows"])

    def find_change(self, outcome: Outcome, seed: int = 0) -> Tensor:
        """Return how a run has changed the initial parameters."""
        return flatten(outcome.model) - flatten(tasks.build_model(self.kind, seed=seed))

    @cached_property
    def step_weights(self) -> Tensor | None:
        """How much each step counts in the result; None if the result is that of the plain loop."""
        if not self.plan.trains:
            return None
        data = self.make_rows({})
        steps = _PLAIN.train(tasks.build_model(self.kind), *data, LR, STEPS)
        if measure_error(self.find_change(self.run({})), steps.sum(0)) < 1e-4:
            return None
        assert not self.plan.joins_batches, "the program declares the steps of a plain loop, and takes others"
        (step,) = _PLAIN.train(tasks.build_model(self.kind), *data, TINY_LR, 1)
        weights = []
        for factors in torch.eye(STEPS).tolist():
            schedule = {"name": f"{TASKS}:listed", "factors": factors}
            change = self.find_change(self.run({"optimizer.lr": TINY_LR, "learning_rate": schedule}))
            weights.append(change @ step / (step @ step))
        return torch.stack(weights)

    def assert_equal(
        self, settings: Tables, loop: PlainLoop = _PLAIN, *, seed: int = 0, rounding: float = 0
    ) -> Outcome:
        """Assert that a run changes the parameters as a plain loop does.

        Args:
            seed: That of the initial weights.
            rounding: The further relative error that a lower precision causes.
        """
        lr, tolerance, weights = LR, 1e-4, torch.ones(STEPS).double()
        if self.step_weights is not None:
            lr, tolerance, weights = TINY_LR, 0.02, self.step_weights
            settings = settings | {"optimizer.lr": lr}
        if self.plan.has_clock and self.workers > 1:  # which stream with four bits on any link
            rounding += 0.05
        outcome = self.run(settings)
        model = tasks.build_model(self.kind, settings.get("task.feature", ""), seed)
        steps = loop.train(model, *self.make_rows(settings), lr, STEPS, self._optimizer_lifetime)
        assert_close(self.find_change(outcome, seed), weights @ steps, tolerance + rounding)
        return outcome


def measure_error(found: Tensor, expected: Tensor) -> float:
    """Return the relative error."""
    return float((found - expected).norm() / expected.norm())


def assert_close(found: Tensor, expected: Tensor, tolerance: float) -> None:
    """Assert that the relative error is small."""
    error = measure_error(found, expected)
    assert error < tolerance, f"relative error {error:.2g}: length {found.norm():.3g} instead of {expected.norm():.3g}"


def _is_refusal(error: QuorateError) -> bool:
    """Return whether an error blames the recipe, also from within a worker, and says what to type instead."""
    return bool(error.hint) and any(isinstance(each, RecipeError) for each in (error, error.__cause__))


def _confirm_refusal(tables: Tables, settings: Tables, error: QuorateError) -> Exception:
    """Return `Refused` if a run's error is a refusal with a remedy that `check` gives, too."""
    if not _is_refusal(error):
        return AssertionError(f"the run fails, or names no remedy: {error}")
    try:
        summary(build_recipe(tables, settings))
    except QuorateError as refusal:
        if _is_refusal(refusal):
            return Refused(f"{refusal.problem} ({refusal.hint})")
    return AssertionError(f"`check` does not refuse what the run refuses: {error}")


@cache
def list_rows(program: str, with_variants: bool = False) -> list[Row]:
    """Return a program's rows, without the setups that no number of workers gives it."""
    variants = [{}]
    if with_variants:
        variants += _list_all_variants(program)
    found = [find_row(program, setup, variant) for variant in variants for setup in COPIES]
    rows = [row for row in found if row is not None]
    assert rows, f"`{program}` accepts none of the tiny recipes"
    return rows


def _list_all_variants(program: str) -> list[Tables]:
    accepted = registry.settings(registry.find("program", program))
    variants = list_variants(program)
    for key, value in _NUMERIC_VARIANTS.items():
        if key in accepted and accepted[key].default != value:
            variants.append({f"program.{key}": value})
    if "mesh" in accepted:
        variants.append({"mesh.within": 2})
    return variants


def find_row(program: str, setup: str, variant: Tables) -> Row | None:
    """Return the row with the fewest workers that have enough copies; a pipeline has two stages."""
    copies = COPIES[setup]
    for workers in range(copies, 13):
        for kind in ("dense", "embeddings"):
            row = Row(program, setup, variant, workers, kind)
            try:
                plan = row.plan
            except RecipeError:
                continue
            if setup == "leaving" and not plan.trains:  # it has no steps between which a site could leave
                return None
            if plan.by_columns:
                return Row(program, setup, variant, 2, "columns") if copies == 1 else None
            if plan.by_rows != (kind == "embeddings") or (plan.pipelined and workers < 2 * copies):
                continue
            if plan.trainers == copies or plan.trainers > copies > 1:
                return row
    return None
