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
    table_name,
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
def test_a_renamed_setting_is_read_by_its_old_key(model, old, new, value):
    read = validate_settings("table", model, {old: value})
    assert read == validate_settings("table", model, {new: value}) == model(**{old: value}) == model(**{new: value})
    assert read != model()
    assert read == model().model_copy(update={old: value})
    assert new in read.model_dump()
    with pytest.warns(DeprecationWarning, match=new):
        assert getattr(read, old) == getattr(read, new) == value


@pytest.mark.parametrize(("model", "old", "new", "value"), RENAMED)
def test_errors_name_the_key_that_the_recipe_has(model, old, new, value):
    for key in (old, new):
        with pytest.raises(RecipeError, match=rf"\[table\] `{key}`"):
            validate_settings("table", model, {key: [value]})
    with pytest.raises(RecipeError, match=f"`{old}` is the old name of `{new}`"):
        validate_settings("table", model, {old: value, new: value})


def test_unknown_keys_are_refused_with_a_suggestion_of_todays():
    with pytest.raises(RecipeError, match="did you mean `reconnect_grace`"):
        validate_settings("federation", FederationSettings, {"reconect_grace": 1.0})


def test_a_table_has_its_old_name_or_the_new_one():
    assert table_name({"hostile": {}}, "adversary") == "hostile"
    assert table_name({"adversary": {}}, "adversary") == table_name({}, "adversary") == "adversary"
    with pytest.raises(RecipeError, match="the recipe has both"):
        table_name({"adversary": {}, "hostile": {}}, "adversary")


def test_hashes_of_stored_recipes_do_not_change_by_a_new_setting():
    assert "peers" not in FederationSettings().model_dump(mode="json", exclude_none=True)
    assert FederationSettings(peers=True).model_dump()["peers"] is True
