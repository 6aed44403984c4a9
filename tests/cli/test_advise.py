from __future__ import annotations

import json

import pytest

from quorate.analyses.advice import search
from tests.analyses.advice.few import TARGET, few
from tests.commands import call, refusal


@pytest.mark.slow
def test_advise_ranks_strategies_and_writes_recipe_and_report(monkeypatch, capsys, tmp_path):
    recipe = few(monkeypatch, tmp_path, task={"name": "digits", "hidden": 8})
    assert call(monkeypatch, "advise", recipe, "--cluster", "one_slow", "--target", "accuracy=0.5", "--json") == 0
    out = capsys.readouterr().out
    facts = json.loads(out.splitlines()[-1])
    assert f"written: {tmp_path / 'advised.toml'}" in out
    assert facts["strategies"][0]["status"] == "reached"
    assert facts["strategies"][0]["name"] in out
    assert "-  pipeline of 4 stages: refused: " in out
    page = (tmp_path / "advice.html").read_text()
    assert "Pareto front" in page
    assert "pipeline of 4 stages" in page
    assert call(monkeypatch, "check", tmp_path / "advised.toml") == 0


@pytest.mark.integration
def test_an_interrupted_search_says_how_it_continues(monkeypatch, capsys, tmp_path):
    recipe = few(monkeypatch, tmp_path)

    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(search, "forecast_step_costs", interrupted)
    assert call(monkeypatch, "advise", recipe, "--target", TARGET) == 130
    assert capsys.readouterr().err == "stopped; the same command continues from the results in `advice`\n"


@pytest.mark.integration
def test_mistakes_are_refused_with_a_hint(monkeypatch, capsys, tmp_path):
    recipe = few(monkeypatch, tmp_path)
    assert "did you mean `energy`?" in refusal(monkeypatch, capsys, "advise", recipe, "--least", "enrgy")
    assert "did you mean `accuracy`?" in refusal(monkeypatch, capsys, "advise", recipe, "--target", "acuracy=0.9")
    assert "there is no recipe `nothing`" in refusal(monkeypatch, capsys, "advise", "nothing")
    assert "--workers 8" in refusal(monkeypatch, capsys, "advise", recipe, "--workers", "1")
