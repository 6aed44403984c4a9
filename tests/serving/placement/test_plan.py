"""The file that says which tier computes which units."""

from __future__ import annotations

import json

import pytest

from quorate.core.errors import DataError
from quorate.serving.placement import plan
from quorate.serving.placement.plan import Exit, Placement, TierUnits

PLACED = Placement(
    objective="latency",
    tiers=(TierUnits(name="device", units=("0", "1")), TierUnits(name="edge"), TierUnits(name="cloud", units=("2",))),
    codec="int8",
    exits=(Exit(after="1", threshold=0.9, weights="exit-1.safetensors"),),
    seconds=0.25,
)


def test_written_files_round_trip(tmp_path):
    plan.write(tmp_path, PLACED)
    assert plan.read(tmp_path) == PLACED
    assert json.loads((tmp_path / "placement.json").read_text())["format"] == 1


def test_keys_of_later_releases_are_ignored(tmp_path):
    whole = PLACED.model_dump(mode="json") | {"carbon": 3}
    (tmp_path / "placement.json").write_text(json.dumps(whole))
    assert plan.read(tmp_path) == PLACED


@pytest.mark.parametrize(
    ("changed", "problem"),
    [
        ({"format": 2}, "`format`"),
        ({"tiers": [{"name": "device", "units": ["0", "0"]}], "exits": []}, "each unit must be on one tier"),
        ({"exits": [{"after": "7", "threshold": 0.5, "weights": "exit-7.safetensors"}]}, "follows no unit"),
        ({"exits": [{"after": "1", "threshold": 0.5, "weights": "../exit-7.safetensors"}]}, "`exits.0.weights`"),
        ({"exits": [{"after": "1", "threshold": 2.0, "weights": "exit-7.safetensors"}]}, "`exits.0.threshold`"),
    ],
)
def test_a_damaged_plan_is_refused(tmp_path, changed, problem):
    (tmp_path / "placement.json").write_text(json.dumps(PLACED.model_dump(mode="json") | changed))
    with pytest.raises(DataError, match="is not a placement of format 1") as error:
        plan.read(tmp_path)
    assert problem in str(error.value)


def test_a_run_without_a_plan_says_how_to_make_one(tmp_path):
    with pytest.raises(DataError, match="hint: quorate place"):
        plan.read(tmp_path)
