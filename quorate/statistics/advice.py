"""Names the settings that a study's remedies tell its analyst to change.

A plan fixes some settings for all its studies, and a formula replaces `predictors`. So the place depends on the study.
`tests/statistics/remedies/` follows each remedy, and fails if the source has one without a test.
"""

from __future__ import annotations

from quorate.tasks.records import Schema

_REPEATED = ("folds", "risk_at")  # a study has these only if it repeats the plan's value


def locate_setting(schema: Schema, key: str) -> str:
    """Return the sections in which a key of [study] must be changed."""
    if schema._planned is None:
        return "[study]"
    return "[plan] and [study]" if key in _REPEATED else "[plan]"


def name_setting(schema: Schema, key: str) -> str:
    """Return a key of [study] with the sections in which it must be changed."""
    return f"`{key}` in {locate_setting(schema, key)}"


def locate_min_cell(schema: Schema, has_rules: bool) -> str:
    """Return all places that have a `min_cell`, of which the largest counts."""
    section = locate_setting(schema, "min_cell")
    return f"{section} and in the sites' rules" if has_rules else section


def name_model_terms(schema: Schema) -> str:
    """Return the setting that lists the terms of the model."""
    return "`predictors` in [task]" if schema._formula is None else "`formula`"


def name_screened_terms(schema: Schema) -> str:
    """Return the settings that list the screened terms. A plan's terms are screened even if the model lacks them."""
    return name_model_terms(schema) if schema._planned is None else "`terms` in [plan] and `formula`"


def name_person(schema: Schema) -> str:
    """Return the setting that names the column of people."""
    return "`group` in [task]" if schema._planned is None else "`person` in [plan]"


def name_event(schema: Schema) -> str:
    """Return the setting that names the class which counts as the event."""
    return "`event` in [task]" if schema._planned is None else "`events` in [plan]"
