"""A model's folder says whether sites with rules have changed its rows."""

import pytest

from quorate.core.files import write_json
from quorate.runs import run_folder
from quorate.runs.federation.changed_rows import record_changed_rows
from quorate.runs.result_text import _list_warnings
from tests.sites.site.requests import LOCAL_NOISE, REGRESSION, TRUE_ROWS, make_recipe


@pytest.fixture
def folder(tmp_path):
    write_json(tmp_path / "run.json", dict.fromkeys(run_folder._NEEDED) | {"data_notes": ["a"], "data_warnings": ["b"]})
    return tmp_path


def test_the_warning_is_added_once_after_the_others(folder):
    record_changed_rows(folder, make_recipe())
    warning = record_changed_rows(folder, make_recipe())
    facts = run_folder.read(folder)
    assert "trained on changed rows:" in warning
    assert facts["data_notes"] == ["a", warning]
    assert facts["data_warnings"] == ["b", warning]
    assert warning in " ".join(_list_warnings(folder, facts))


@pytest.mark.parametrize(
    ("tables", "exempt"), [("study.min_cell = 1", "`min_cell = 1`"), (LOCAL_NOISE, "an epsilon budget")]
)
def test_sites_that_change_nothing_are_named(folder, tables, exempt):
    assert f"rows, except at sites with {exempt}:" in record_changed_rows(folder, make_recipe(tables))


@pytest.mark.parametrize(
    "recipe",
    [
        {"more": TRUE_ROWS},
        {"more": "privacy.example_clip_norm = 1.0"},
        {"more": "program.audits = 1"},
        {"program": REGRESSION},
        {"task": 'task.name = "digits"'},
    ],
    ids=["true rows", "DP-SGD", "audits", "regression", "no table"],
)
def test_runs_on_unchanged_rows_get_no_warning(folder, recipe):
    assert record_changed_rows(folder, make_recipe(**recipe)) == ""
    assert "changed_rows" not in run_folder.read(folder)


def test_a_run_that_has_not_begun_gets_no_warning(tmp_path):
    assert record_changed_rows(tmp_path, make_recipe()) == ""


def test_only_an_existing_report_is_written_again(folder, monkeypatch):
    monkeypatch.setattr(run_folder, "write_report", lambda folders, path: path.write_text("new"))
    report = folder / "report.html"
    record_changed_rows(folder, make_recipe())
    assert not report.exists()
    report.write_text("old")
    record_changed_rows(folder, make_recipe())
    assert report.read_text() == "new"


@pytest.mark.parametrize(("metric", "warns"), [("accuracy", True), ("loss", False)])
def test_a_task_without_a_table_is_warned_of_a_coarse_stopping_metric(folder, metric, warns):
    recipe = make_recipe(f'early_stopping.metric = "{metric}"', task='task.name = "digits"')
    record_changed_rows(folder, recipe)
    assert ("may be approximate" in " ".join(_list_warnings(folder, run_folder.read(folder)))) == warns
