"""What an experiment says, in tables and files."""

from __future__ import annotations

import polars
import pytest
from scipy import stats

from quorate.analyses.experiments import tables
from quorate.analyses.experiments.results import Results
from quorate.runs.report.figures import Picture
from tests.analyses.experiments.made import experiment

BAD, GOOD = (0.5, 0.51, 0.49, 0.5), (0.9, 0.92, 0.88, 0.9)


def test_variant_with_a_failed_run_is_marked_not_comparable():
    found = experiment({"a": GOOD, "b": (0.99, None, 0.99, 0.99)})
    heads, rows = tables.build_table_cells(found)
    assert [row[heads.index("against the best")].text for row in rows] == ["", "not comparable"]
    assert "b: 1 of 4 runs failed, the first: the loss is not finite" in [*tables.notes(found)]


@pytest.mark.integration
def test_files_hold_means_with_deviations_or_all_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.analyses.experiments.page.plot_curves", lambda found: Picture("none", None, ""))
    made = experiment({"a": BAD, "=b": GOOD}, optimizer__lr=[0.1, 0.2])
    found = Results.from_experiment(made, "two", tmp_path / "page.html")
    assert r"a & 0.5000 $\pm$ 0.0082 & worse" in found.write(tmp_path / "t.tex").read_text()
    assert "| a | 0.5000 ± 0.0082 | worse |" in found.write(tmp_path / "t.md").read_text()
    frame = polars.read_csv(found.write(tmp_path / "t.csv"))
    assert frame.select("name", "optimizer.lr", "seed", "accuracy").rows()[3:5] == [
        ("a", 0.1, 3, 0.5),
        ("'=b", 0.2, 0, 0.9),  # no formula
    ]
    assert found.frame()["accuracy"].to_list() == [*BAD, *GOOD]
    assert repr(found).startswith("=b is better than a")
    assert ">=b</td>" in found._repr_html_()


def test_files_say_what_their_spread_and_their_verdicts_are(tmp_path):
    found = experiment({"a": BAD, "b": GOOD, "c\n^^M": (0.9, None, 0.9, 0.9)})
    markdown, latex = (tables.write(found, tmp_path / name).read_text() for name in ("t.md", "t.tex"))
    assert "accuracy (mean ± SD, 4 seeds)" in markdown
    for text in (markdown, latex):
        assert "97 % interval of the seed-by-seed difference" in text
        assert "1 of 4 runs failed" in text
    assert all(line.startswith("% ") and "^" not in line for line in latex.split("\\end{tabular}\n")[1].splitlines())


def test_a_single_seed_has_neither_an_interval_nor_a_deviation(tmp_path):
    found = experiment({"a": (0.5,), "b": (0.9,)})
    assert "interval" not in tables.text(found)
    assert "±" not in tables.write(found, tmp_path / "t.md").read_text()


@pytest.mark.integration
def test_intervals_are_labelled_with_their_level():
    (difference,) = tables.as_json(experiment({"a": BAD, "b": (0.9013, 0.9207, 0.8811, 0.9)}))["differences"]
    expected = stats.ttest_rel(BAD, (0.9013, 0.9207, 0.8811, 0.9)).confidence_interval(difference["level"])
    assert difference["interval"] == pytest.approx([expected.low, expected.high])
    assert "97 % simultaneous interval" in tables.text(experiment({"a": BAD, "b": GOOD, "c": GOOD})).replace("\n", "")
