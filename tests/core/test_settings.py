from __future__ import annotations

import pytest
from pydantic import ValidationError

from quorate.core.errors import RecipeError
from quorate.core.settings import (
    AdversarySettings,
    ComparisonSettings,
    FederationSettings,
    ProcessSettings,
    RecordSettings,
    SimulatorSettings,
    validate_settings,
)

RENAMED = [
    (SimulatorSettings, "paranoid", "check_aliasing", True),
    (SimulatorSettings, "interrupted", "on_disconnect", "finishes"),
    (AdversarySettings, "redrawn", "resample_each_step", True),
    (AdversarySettings, "knows", "knowledge", "own"),
    (ComparisonSettings, "alone", "local_only", False),
    (FederationSettings, "homecoming", "reconnect_grace", 7.0),
    (FederationSettings, "offences", "max_protocol_violations", 2),
]


@pytest.mark.parametrize(
    ("model", "values"),
    [
        (SimulatorSettings, {"batching": "fast"}),
        (SimulatorSettings, {"threads": 0}),
        (ProcessSettings, {"device": "tpu"}),
        (ProcessSettings, {"timeout": 0}),
        (RecordSettings, {"metrics": 0}),
        (RecordSettings, {"checkpoint": -1}),
        (RecordSettings, {"every": 3}),
    ],
)
def test_invalid_values_fail_validation(model, values):
    with pytest.raises(ValidationError):
        model(**values)


@pytest.mark.parametrize(("model", "old", "new", "value"), RENAMED)
def test_an_old_key_is_refused_with_its_new_name(model, old, new, value):
    assert getattr(validate_settings("table", model, {new: value}), new) == value
    with pytest.raises(RecipeError, match=rf"unknown key `{old}` in \[table\]") as refusal:
        validate_settings("table", model, {old: value})
    assert refusal.value.hint == f"it has been renamed: write `{new}`"


def test_unknown_keys_are_refused_with_a_suggestion_of_todays():
    with pytest.raises(RecipeError, match="did you mean `reconnect_grace`"):
        validate_settings("federation", FederationSettings, {"reconect_grace": 1.0})


def test_hashes_of_stored_recipes_do_not_change_by_a_new_setting():
    assert "peers" not in FederationSettings().model_dump(mode="json", exclude_none=True)
    assert FederationSettings(peers=True).model_dump()["peers"] is True
