from __future__ import annotations

import pytest

from quorate.core.errors import QuorateWarning, RecipeError
from quorate.runs.report import figure_file
from quorate.runs.report.run_record import load
from tests.runs.report.runs import write_run


@pytest.fixture
def runs(tmp_path):
    return [write_run(tmp_path / str(seed), steps=20, seed=seed) for seed in (1, 2)]


def test_runs_that_differ_in_their_seeds_are_one_method(runs, tmp_path):
    other = write_run(tmp_path / "other", steps=30)
    methods = figure_file.group_by_method([load(each) for each in (*runs, other)])
    assert {name: len(each) for name, each in methods.items()} == {"steps=20": 2, "steps=30": 1}


@pytest.mark.integration
def test_a_figure_is_text_with_a_title_and_a_description(runs, tmp_path):
    text = figure_file.write(runs, tmp_path / "a.svg").read_text()
    assert "<title>accuracy by steps</title><desc>A line for each method" in text
    assert ">accuracy</text>" in text
    assert figure_file.write(runs, tmp_path / "a.pdf", "train_loss", "bytes").read_bytes().startswith(b"%PDF")


def test_an_unknown_format_measure_or_axis_is_refused(runs, tmp_path):
    with pytest.raises(RecipeError, match=r"a\.pdf`, or \.svg"):
        figure_file.write(runs, tmp_path / "a.png")
    with pytest.raises(RecipeError, match="did you mean `accuracy`"):
        figure_file.write(runs, tmp_path / "a.pdf", "acuracy")
    with pytest.raises(RecipeError, match="`time` is not a known axis"):
        figure_file.write(runs, tmp_path / "a.pdf", None, "time")


@pytest.mark.integration
def test_the_description_has_the_drawn_measure_and_a_missing_line_is_named(runs, tmp_path):
    empty = write_run(tmp_path / "empty", steps=30)
    (empty / "metrics.jsonl").write_text("")
    with pytest.warns(QuorateWarning, match="no line for `steps=30`"):
        text = figure_file.write([runs[0], empty], tmp_path / "a.svg", "bytes").read_text()
    assert f"steps=20: {load(runs[0]).metrics[-1]['bytes']:.4g} at the end" in text
