"""A regression: the clients of a federation answer queries about their rows, and train nothing."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorate.core.errors import RecipeError
from quorate.core.log import Problem
from quorate.core.terminal import escape_controls
from quorate.engines.trace import Trace
from quorate.federated.client import make_client
from quorate.federated.statistics.catalog import build_statistics, check_units
from quorate.runs.federation.checks import description
from quorate.runs.federation.regression_results import _word_checks, describe_random_sites, require_fit
from quorate.runs.progress import Write, write_line
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.trace_sums import Forecast, NotForecast, forecast_from_trace
from quorate.runs.validation.site_names import name_local_sites
from quorate.runs.workload import Details
from quorate.runs.workloads.federated import Federated
from quorate.statistics import cohort
from quorate.statistics.disclosure.screening.plan_tests import build_scope
from quorate.statistics.evaluation.text import _describe_briefly
from quorate.statistics.evaluation.text import describe as describe_validation
from quorate.statistics.inputs.design import Design, build_design, require_family_of_counts
from quorate.statistics.regression.plan import list_models, read_settings
from quorate.statistics.regression.summary import describe_model, describe_predictions
from quorate.statistics.regression.text import _format_table, describe
from quorate.statistics.results import read_study
from quorate.statistics.screening.plans import describe_subgroup
from quorate.tasks import Task
from quorate.tasks.columns.conversions import is_same_unit, parse_unit
from quorate.tasks.columns.notes import drop_counts
from quorate.tasks.disclosure.language import list_unsafe_terms
from quorate.tasks.tabular.events import require_known_event
from quorate.tasks.tabular.regression_task import adapt_task
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_RISKS = "predictions are risks of the event by the times {}, with the mean baseline hazard of the sites"


class Regression(Federated):
    """The model of the program `regression`."""

    def adapt(self, recipe: Recipe, task: Any) -> Any:
        """Return a table's task with its model replaced by that of the regression."""
        design = _build_design(recipe, task)
        _require_fitting_settings(recipe, design)
        if task.records._has_counts:
            require_family_of_counts(design)
        _require_true_labels(recipe, task)
        if not recipe.rules.before_0_10:
            require_known_event(design.schema, recipe.tables["task"].get("event") is not None)
        if task.records._cluster_problem is not None:
            raise task.records._cluster_problem
        if recipe.study.min_cell > 1:
            task = replace(task, notes=drop_counts(task.notes))
        facts = task.records._facts
        if facts is not None and not recipe.federation.compare_data:
            task = replace(task, records=replace(task.records, _facts=replace(facts, is_compared=False)))
        if recipe.study.risk_at and design.family == "cox":
            note = _RISKS.format(", ".join(f"{each:g}" for each in recipe.study.risk_at))
            if design.settings.risk_from is not None:
                note += f", for people who have had no event until {design.settings.risk_from:g}"
            return adapt_task(task, design.family, [note], recipe.study.risk_at)
        notes = [*describe_predictions(design), *describe_subgroup(design.schema)]
        return adapt_task(task, design.family, notes, _has_site_effects=design.settings.site_effects)

    def describe_topic(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return the federation's lines and warnings on weak settings for the topic "readers", else nothing."""
        if about != "readers":
            return []
        lines = description.describe_federation(recipe, about)
        lines += [("warning", each) for each in description.describe_weak_settings(recipe)]
        for sentence in list_unsafe_terms(recipe.tables["task"], recipe.tables["program"].get("family", "auto")):
            lines.append(("approval", f"{sentence} At a site with rules, it waits for the operator."))
        return lines

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        """Return the lines on expected effects, labelled "warning" for problems and "model" otherwise."""
        return [
            ("warning" if isinstance(each, Problem) else "model", each)
            for each in self.describe_expected_effects(recipe, training)
        ]

    def describe_expected_effects(self, recipe: Recipe, training: PreparedTask) -> list[str]:
        """Return a description of the regression model, and a warning if the sites are not real ones."""
        assert isinstance(training, Training)
        design = _build_design(recipe, training.task)
        chosen = "; this follows from the target, and `family` in [program] chooses another"
        model = describe_model(design) + chosen * (design.settings.family == "auto")
        return [model, *(describe_random_sites(recipe) if training.size > 1 else ())]

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return empty `Details` that hold only the recipe's cluster."""
        return Details([], [], 0, recipe.cluster)

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Refuse statistics that are too large, and settings of [study] that don't fit the columns."""
        assert isinstance(training, Training)
        build_statistics(training, recipe.study, recipe.program.keywords, recipe.workers)

    def progress(self, recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
        """Draw nothing: there are few rounds, and their number is not known."""
        return nullcontext(lambda round, measures: None)

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return the coefficients, the warnings and the validations."""
        study = read_study(where)
        if study is None or study.regression is None:
            return []
        lines = describe(study.regression)
        lines += [f"warning: {each}" for each in facts.get("data_warnings", ())]
        shown = [each for each in study.validations if each.design != "apparent"] or study.validations
        for validation in shown:
            lines += describe_validation(validation, study.sites if len(study.sites) > 1 else None)
        return [escape_controls(" ".join(each.splitlines())) for each in (*lines, *study.notes)]

    def _summarize(self, where: Path, facts: Mapping[str, Any], room: int) -> list[str]:
        study = read_study(where)
        if study is None or study.regression is None:
            return []
        requested = [each for each in study.validations if each.design != "apparent"]
        validations = requested or study.validations
        reserved = 2 + len(requested[:1]) + any(each.gains for each in requested[:1])  # with the title and the header
        lines = _format_table(study.regression, room - reserved)
        for validation in validations:
            lines += _describe_briefly(validation)
        warnings = (*study.regression.warnings, *facts.get("data_warnings", ()), *study.notes)
        lines += [f"warning: {each}" for each in warnings]
        return [escape_controls(" ".join(each.splitlines())) for each in lines]

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Do nothing: `forecast` simulates the whole run, and raises its errors."""

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Simulate the whole run, whose number of rounds depends on the data."""
        from quorate.runs.federation.simulation import build_federation_simulator
        from quorate.runs.open_run import build_program

        assert isinstance(training, Training)
        if training.task.train.absent:
            raise NotForecast("the number of rounds depends on the rows, which are not here")
        trace, clients = Trace(size + 1), make_client(recipe.program, training, recipe.exchange, size)
        result = build_federation_simulator(recipe, clients, trace=trace).run(
            build_program(recipe, size, training, recipe.exchange)
        )
        names = name_local_sites(recipe, training.task)
        found = require_fit(recipe, result, names)
        on_data, _ = _word_checks(recipe, found, names)
        notes = (f"the fit takes {found.fit.rounds} rounds", *on_data, *found.warnings)
        return forecast_from_trace(recipe, trace.summary(), notes)

    def forecast_memory(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Return None: the forecast of memory is about gradients and optimizers."""


def _require_fitting_settings(recipe: Recipe, design: Design) -> None:
    """Refuse settings that don't fit the columns, before a site meets the error and has to conceal it."""
    study = recipe.study
    check_units(design.schema, study)
    if study.describe is not False:
        cohort.build_statistics(design.schema, study, recipe.workers)
    build_scope(design, list_models(study, recipe.workers))


def _require_true_labels(recipe: Recipe, task: Task) -> None:
    """Refuse `units` in [study] that would label the estimates with another known unit than the numbers have."""
    for feature in task.settled["features"]:
        unit, label = feature.get("unit", ""), recipe.study.units.get(feature["name"], "")
        if parse_unit(unit) and parse_unit(label) and not is_same_unit(unit, label):
            problem = f"`units` in [study] labels `{feature['name']}` with `{label}`, but its numbers are in `{unit}`"
            raise RecipeError(problem, f'write "{unit}" as its label')


def _build_design(recipe: Recipe, task: Task) -> Design:
    """Build the regression's `Design` from the task's schema and the program's settings."""
    assert task.records is not None
    return build_design(task.records.schema, read_settings(recipe.program.keywords), recipe.workers)
