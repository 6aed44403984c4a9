"""Derive the plan of a regression from a recipe's settings; the server and the sites derive the same one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, NamedTuple

from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.statistics import Statistic
from quorate.statistics.inputs.design import Design, RegressionSettings, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.fit import build_statistics
from quorate.statistics.regression.validation import build_validation_statistics
from quorate.tasks.records import Schema


class RegressionPlan(NamedTuple):
    """The terms of a regression, and the models that are fitted."""

    design: Design
    models: Models

    def build_statistics(self) -> list[Statistic]:
        """Return the statistics of the fit and of its validations."""
        return [*build_statistics(*self), *build_validation_statistics(*self)]


def read_settings(program: Mapping[str, Any]) -> RegressionSettings:
    """Extract the `RegressionSettings` from a program's settings."""
    given = {each.name: program.get(each.name) for each in fields(RegressionSettings)}
    return RegressionSettings(**{name: value for name, value in given.items() if value is not None})


def list_models(study: StudySettings, sites: int) -> Models:
    """Return the models that a study needs.

    Raises:
        RecipeError: If there are too few sites.
    """
    if study.leave_one_site_out and sites < 2:
        raise RecipeError("`leave_one_site_out` needs at least 2 sites", "leave out `leave_one_site_out`")
    return Models(study.folds, sites * study.leave_one_site_out)


def plan_regression(schema: Schema, program: Mapping[str, Any], study: StudySettings, sites: int) -> RegressionPlan:
    """Return the plan of a regression.

    Args:
        program: The settings of the program by name.

    Raises:
        RecipeError: If the settings don't fit the columns.
    """
    return RegressionPlan(build_design(schema, read_settings(program), sites), list_models(study, sites))
