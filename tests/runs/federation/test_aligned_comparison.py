"""The comparison of clients follows what the study withholds, or has found to be optimistic."""

import json
from types import SimpleNamespace

import pytest

from quorate.core.files import write_json
from quorate.core.settings import StudySettings
from quorate.runs.federation.withheld_measures import _bound_errors, align_comparison
from quorate.statistics.evaluation.findings import _UNAPPROVED
from quorate.statistics.results import Performance, Study, Validation, write_study


def align(folder, design, by_site):
    """Return the stored values of two clients, and the notes."""
    validation = Validation(design=design, pooled=Performance(), by_site=by_site)
    write_study(folder, Study(sites={0: "a", 1: "b"}, target="y", validations=(validation,)))
    write_json(folder / "clients.json", {"federated": [0.975, 0.8], "alone": [0.9, 0.7], "pooled": [None, None]})
    clients = SimpleNamespace(keeps_results=False, study=StudySettings(), training=SimpleNamespace(shards=[None]))
    compared = {
        "notes": ["earlier"],
        "alone": None,
        "pooled": None,
        "measure": "accuracy",
        "rises": True,
        "tested_on": "",
    }
    notes = align_comparison(compared, clients, folder)["notes"]
    return json.loads((folder / "clients.json").read_text()), notes


def test_a_withheld_accuracy_is_coarsened_unless_its_site_decides_itself(tmp_path):
    values, (_, note) = align(tmp_path, "held_out", {0: Performance(rows=40), 1: Performance(note=_UNAPPROVED)})
    assert values["federated"] == [1 - 2.5 / 40, 0.8]
    assert values["alone"] == [1 - 2.5 / 40, 0.7]
    assert "within 0.07" in note


def test_local_training_is_not_compared_on_rows_that_were_trained_on(tmp_path):
    values, (_, note) = align(tmp_path, "overlapping", {})
    assert values["federated"] == [0.975, 0.8]
    assert values["alone"] == [None, None]
    assert "repeat training rows" in note


@pytest.mark.parametrize(("rows", "bound"), [([90, 80, None, 200], 0.07), ([4, 4, 4], 1), ([None], 0)])
def test_the_smallest_client_may_take_up_half_a_group_from_each_other_one(rows, bound):
    assert _bound_errors(dict(enumerate(rows)), min_cell=5) == bound  # 2 * 2.5 / 80, rounded up
