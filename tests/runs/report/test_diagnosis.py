from __future__ import annotations

from quorate.runs.report.diagnosis import baselines, verdict
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run
from tests.runs.report.sample_diagnosis import FOUND


def test_the_diagnosis_comes_first(tmp_path):
    text = verdict(load(write_run(tmp_path / "a", diagnosis=FOUND)))
    assert text.startswith('<div class="verdict bad"><p class="first">Accuracy is at chance: the learning')
    assert "&lt;lr&gt;" in text


def test_a_useless_model_without_a_known_cause_is_not_called_good(tmp_path):
    text = verdict(load(write_run(tmp_path / "a", diagnosis=FOUND | {"cause": None, "skill": 0.01})))
    assert text.startswith('<div class="verdict open">')


def test_baselines_and_classes_are_tables(tmp_path):
    text = baselines(load(write_run(tmp_path / "a", diagnosis=FOUND)))
    assert "100 per-sample gradients" in text
    assert "<td>3</td><td>0</td>" in text


def test_runs_without_a_diagnosis_or_with_a_damaged_one_have_none(tmp_path):
    for i, found in enumerate((None, {"failed": "why"}, {"sentence": 1, "values": 3}, {"values": {"a": "b"}}, 7)):
        record = load(write_run(tmp_path / str(i), diagnosis=found))
        assert verdict(record) + baselines(record) == ""
