"""The audits of compared runs."""

from __future__ import annotations

import json

import pytest

from quorate.analyses.privacy_audit import audit as auditing
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import call, write_recipe


@pytest.mark.integration
def test_interrupted_audits_are_continued_by_the_runs(tmp_path, monkeypatch, capsys):
    def interrupted(played, progress):
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(auditing, "PARTS", {"model": interrupted})
    runs.simulate(load(write_recipe(tmp_path)), 2, tmp_path / "run")
    assert call(monkeypatch, "compare", "run", "--leakage") == 130
    assert capsys.readouterr().err.endswith("stopped; `quorate compare run --leakage` continues the audits\n")


@pytest.mark.slow
def test_compare_audits_runs_and_says_which_it_cannot_audit(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("quorate.analyses.privacy_audit.attacks._SHADOWS", 0)
    monkeypatch.setattr(auditing, "PARTS", {"model": auditing.PARTS["model"]})
    for ready in ("first_run", "push_sum"):
        runs.simulate(load(write_recipe(tmp_path, ready=ready)), 4, tmp_path / ready)
    assert call(monkeypatch, "compare", "first_run", "push_sum", "--leakage", "--json") == 0
    out, err = capsys.readouterr()
    first, second = (each["leakage"] for each in json.loads(out.splitlines()[-1]))
    assert first["refused"] is None
    assert first["samples"] is None
    assert 0.4 < first["membership"]["value"] < 0.7
    assert "push_sum was not audited: " in err
    assert second["refused"] in err
    assert (tmp_path / "audits" / "first_run" / "parts.jsonl").is_file()
