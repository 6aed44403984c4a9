"""An existing model that the sites of a federation score, and don't train."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch

from quorate.core.errors import RecipeError
from quorate.core.terminal import escape_controls
from quorate.engines.trace import Trace
from quorate.federated.client import make_client
from quorate.federated.fixed_regression import build_scheme
from quorate.runs.federation.checks import description
from quorate.runs.progress import Write, write_line
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.trace_sums import Forecast, NotForecast, forecast_from_trace
from quorate.runs.workload import Details
from quorate.runs.workloads.federated import Federated
from quorate.statistics.evaluation.text import describe
from quorate.statistics.regression.summary import describe_predictions
from quorate.statistics.results import read_study
from quorate.tasks import Data
from quorate.tasks.tabular.regression_task import _adapt_for_evaluation
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


class Evaluation(Federated):
    """The model of the program `evaluation`."""

    def adapt(self, recipe: Recipe, task: Any) -> Any:
        """Return the task, unless it is unclear how to encode its rows, or which of them to score."""
        recipe._require_stored_encoding()
        has_two_sets = len(task.test) and not task.train.absent and not _are_same(task.train, task.test)
        if has_two_sets and recipe.program.keywords["split"] == "all":
            raise RecipeError(
                "the task has separate training and test data, and an evaluation scores one set of rows at each site",
                'split = "train" or split = "test" in [program]; or give the task all rows as its training data',
            )
        if not recipe.task_properties.reads_table:
            return task
        settings = recipe.tables["task"]
        if settings.get("regression"):
            design = build_scheme(task.records.schema).design
            return _adapt_for_evaluation(
                task, design.family, describe_predictions(design), settings["regression"]["risks"]
            )
        for key in filter(settings.get, ("formula", "entry")):
            raise RecipeError(
                f"`{key}` in [task] is a setting of regressions, but `weights` is no finished run of `regression`",
                f"name the folder of such a run, or leave out `{key}`",
            )
        return task

    def describe_topic(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return the lines on who can read what for the topic "readers", else nothing."""
        if about != "readers":
            return []
        lines = description.describe_federation(recipe, about)
        lines += [("warning", each) for each in description.describe_weak_settings(recipe)]
        return [*lines, ("approval", "at a site with rules, each evaluation waits for the operator")]

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Return none: those of a federation are about its training."""
        return []

    def describe_expected_effects(self, recipe: Recipe, training: PreparedTask) -> list[str]:
        """Return none: no setting acts on the model."""
        return []

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return empty `Details` that hold only the recipe's cluster."""
        return Details([], [], 0, recipe.cluster)

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Do nothing: the checks of a federation are about its training."""

    def progress(self, recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
        """Draw nothing: there is a single round."""
        return nullcontext(lambda round, measures: None)

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return the metrics, pooled and by site, and the warnings on the data."""
        lines = super().outcome(where, facts)
        lines += [f"warning: {each}" for each in facts.get("data_warnings", ())]
        return [escape_controls(" ".join(each.splitlines())) for each in lines]

    def _summarize(self, where: Path, facts: Mapping[str, Any], room: int) -> list[str]:
        study = read_study(where)
        if study is None:
            return []
        (validation,) = study.validations
        lines = describe(validation.model_copy(update={"warnings": ()}))
        if study.event is not None:
            lines.append(f"  the event is `{study.target}` = `{study.event}`")
        lines.append("  these metrics are optimistic if the model was fitted to some of these rows")
        warnings = (*validation.warnings, *facts["evaluation"]["notes"], *facts.get("data_warnings", ()))
        lines += [f"warning: {each}" for each in warnings]
        return [escape_controls(" ".join(each.splitlines())) for each in lines]

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Do nothing: `forecast` simulates the whole run, and raises its errors."""

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Simulate the whole run, whose number of queries depends on the data."""
        from quorate.runs.federation.simulation import build_federation_simulator
        from quorate.runs.open_run import build_program

        assert isinstance(training, Training)
        if training.task.train.absent:
            raise NotForecast("the number of queries depends on the rows, which are not here")
        trace = Trace(size + 1)
        clients = make_client(recipe.program, training, recipe.exchange, size, study=recipe.study)
        simulator = build_federation_simulator(recipe, clients, trace=trace)
        simulator.run(build_program(recipe, size, training, recipe.exchange))
        return forecast_from_trace(recipe, trace.summary(), ())

    def forecast_memory(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Return None: the forecast of memory is about gradients and optimizers."""


def _are_same(train: Data, test: Data) -> bool:
    """Return whether two data sets in memory have the same samples, as with `test_data = train_data` in a script."""
    if not (train.in_memory and test.in_memory) or len(train) != len(test):
        return False
    try:
        torch.testing.assert_close((train.x, train.y), (test.x, test.y), rtol=0, atol=0, equal_nan=True)
    except (AssertionError, TypeError):
        return False
    return True
