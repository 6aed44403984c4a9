"""Comparisons of recipes with one another."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.analyses.experiments import commands, page, tables
from quorate.analyses.experiments.conclusions import describe_reuse, headline
from quorate.analyses.experiments.experiment import Options
from quorate.core.errors import RecipeError
from tests.analyses.experiments.few import small


@pytest.mark.integration
def test_a_recipe_is_not_better_than_itself_under_another_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = Options(seeds=3, processes=1)
    found = commands.compare([small("one"), small("other"), small("other")], options)
    assert headline(found).startswith("No difference shown")
    assert len({row.name for row in found.rows}) == 3
    assert len({outcome.folder for row in found.rows for outcome in row.outcomes.values()}) == 6  # none is run twice


@pytest.mark.integration
def test_the_best_value_of_a_sweep_is_named_if_it_is_at_the_edge(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = commands.sweep(small(), {"optimizer.lr": [1e-6, 0.3]}, Options(seeds=2, processes=1))
    assert [len(row.notes) for row in found.ranking] == [2, 0]
    assert found.ranking[0].notes[1].startswith("selected on the test data")


@pytest.mark.slow
def test_reuse_is_reported_everywhere_also_that_of_tuning_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def compare(**options):
        return commands.compare([small()], Options(processes=1, **options), {"optimizer.lr": [0.1, 0.3]}, None, 1)

    first, found = compare(seeds=1), compare(seeds=2)
    assert (first.reused, found.reused, compare(seeds=1, fresh=True).reused) == (0, 3, 0)
    assert "reused" not in tables.text(first)
    written = page.write(found, "title", tmp_path / "page.html").read_text()
    for text in (tables.text(found), page.render_notebook_html(found), written, tables.as_json(found)["cache"][0]):
        assert "reused 1 of 2 runs and 2 of 2 tuning runs" in text
    assert tables.frame(found)["reused"].to_list() == [True, False]
    row = replace(first.rows[0], outcomes={0: replace(first.rows[0].outcomes[0], unidentified="why")})
    assert list(describe_reuse(replace(first, rows=(row,)))) == ["1 of 3 runs are not cached: why"]


def test_a_sweep_needs_values_and_an_experiment_seeds():
    with pytest.raises(RecipeError, match="needs values"):
        commands.sweep(small(), {}, Options())
    with pytest.raises(RecipeError, match="at least one seed"):
        Options(seeds=0)
