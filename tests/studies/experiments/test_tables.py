"""What an experiment says, in words and files."""

from __future__ import annotations

import polars
import pytest

from quorate.runs.report.figures import Picture
from quorate.studies.experiments import tables
from quorate.studies.experiments.results import Results
from tests.studies.experiments.made import experiment

BAD, GOOD, SAME = (0.5, 0.51, 0.49, 0.5), (0.9, 0.92, 0.88, 0.9), (0.91, 0.88, 0.9, 0.92)


@pytest.mark.parametrize(
    ("results", "says"),
    [
        ({"a": BAD, "b": GOOD}, "b is better than a: mean test accuracy 0.9000."),
        ({"a": BAD, "b": GOOD, "c": BAD}, "b is better than all 2 others: mean test accuracy 0.9000."),
        ({"a": SAME, "b": GOOD}, "No difference shown: a has a mean test accuracy of 0.9025, b 0.9000."),
        (
            {"a": SAME, "b": GOOD, "c": BAD},
            "a has the best mean test accuracy, 0.9025, but no difference is shown to b.",
        ),
        ({"a": (0.5,), "b": (0.9,)}, "b comes first, with one run each: luck may decide."),
        ({"a": GOOD}, "a: test accuracy 0.9000."),
        ({"a": GOOD, "b": (0.99, None, 0.99, 0.99)}, "a: test accuracy 0.9000."),
        ({"a": (None,)}, "No variant has a test accuracy of all its runs."),
    ],
)
def test_the_first_sentence_is_the_result(results, says):
    assert tables.headline(experiment(results)).startswith(says)


def test_less_loss_is_better():
    found = experiment({"a": BAD, "b": GOOD}, "loss")
    assert tables.headline(found) == "b is better than a: mean test loss 0.1000."


def test_a_failed_run_takes_its_variant_out_and_is_named():
    found = experiment({"a": GOOD, "b": (0.99, None, 0.99, 0.99)})
    heads, rows = tables.cells(found)
    assert [row[heads.index("against the best")].text for row in rows] == ["", "not comparable"]
    assert "b: 1 of 4 runs failed, the first: the loss is not finite" in [*tables.notes(found)]


def test_files_hold_means_with_deviations_or_all_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.studies.experiments.page.curves", lambda found: Picture("none", None, ""))
    made = experiment({"a": BAD, "=b": GOOD}, optimizer__lr=[0.1, 0.2])
    found = Results.of(made, "two", tmp_path / "page.html")
    assert r"a & 0.5000 $\pm$ 0.0082 & worse" in found.write(tmp_path / "t.tex").read_text()
    assert "| a | 0.5000 ± 0.0082 | worse |" in found.write(tmp_path / "t.md").read_text()
    frame = polars.read_csv(found.write(tmp_path / "t.csv"))
    assert frame.select("name", "optimizer.lr", "seed", "accuracy").rows()[3:5] == [
        ("a", 0.1, 3, 0.5),
        ("'=b", 0.2, 0, 0.9),  # no formula
    ]
    assert found.frame()["accuracy"].to_list() == [*BAD, *GOOD]
    assert repr(found).startswith("=b is better than a")
    assert "<td>=b</td>" in found._repr_html_()
