"""The statistics that a recipe allows its server to ask for. Server and sites build the same list."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core.errors import RecipeError, suggestion
from quorate.core.settings import StudySettings
from quorate.federated.fixed_model import build_fixed_statistics, find_scored_split
from quorate.federated.statistics.records import find_schema
from quorate.statistics import Statistic
from quorate.tasks.records import Schema
from quorate.training.training import Training


def build_statistics(
    training: Training, study: StudySettings, program: Mapping[str, Any], size: int
) -> list[Statistic]:
    """Return all statistics of a recipe. They must not depend on rows, of which the server may have none.

    Args:
        training: The task's model and schema.
        study: The recipe's [study].
        program: The settings of the recipe's program by name, with their defaults; see `trains_model`.
        size: The number of sites.
    """
    schema, found = find_schema(training), list[Statistic]()
    if schema is None:
        return found
    check_units(schema, study)
    if find_scored_split(program):
        return build_fixed_statistics(training, schema)
    if not trains_model(program):
        program = {**program, "before_0_10": training.task.rules.before_0_10}
        return _build_screened_statistics(schema, study, program, size)
    from quorate.federated.held_out import build_held_out_statistics  # imports SciPy, which takes time

    found += build_held_out_statistics(schema, training.layout.numel)
    if study.folds or study.leave_one_site_out:
        from quorate.federated.fold_evaluation import build_fold_statistics

        found += build_fold_statistics(training, schema, study, size)
    if study.describe:
        found += _build_screened_statistics(schema, study, program, size)
    return found


def _build_screened_statistics(
    schema: Schema, study: StudySettings, program: Mapping[str, Any], size: int
) -> list[Statistic]:
    """Return the statistics of a regression, of the cohort's description, and of their screening."""
    from quorate.statistics import cohort, details
    from quorate.statistics.disclosure.screening.plan_tests import build_scope
    from quorate.statistics.disclosure.screening.scope import Scope
    from quorate.statistics.disclosure.screening.screened import add_screening
    from quorate.statistics.regression.plan import plan_regression

    of_cohort = [] if study.describe is False else cohort.build_statistics(schema, study, size)
    if trains_model(program):
        return add_screening(Scope(schema, size), [], of_cohort)
    plan = plan_regression(schema, program, study, size)
    scope = build_scope(plan.design, plan.models, bool(study.describe_by))
    of_model, of_curves, unscreened = details.build_statistics(plan.design, study, size)
    return add_screening(scope, [*plan.build_statistics(), *of_model], [*of_cohort, *of_curves]) + unscreened


def check_units(schema: Schema, study: StudySettings) -> None:
    """Reject `units` in [study] for a column that is neither a numeric predictor nor the time."""
    numeric = [each.name for each in (*schema.predictors, schema.time) if each is not None and not each.categories]
    for name in study.units:
        if name not in numeric:
            hint = suggestion(name, numeric) if numeric else "leave out `units`"
            raise RecipeError(
                f"`units` in [study] names `{name}`, which is neither a numeric predictor nor `time`", hint
            )


def trains_model(program: Mapping[str, Any]) -> bool:
    """Return whether the clients of a federated program with these settings train; if not, they only answer queries."""
    return "optimizer" in program
