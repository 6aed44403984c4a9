"""The pictures of an experiment."""

from __future__ import annotations

import pytest

from quorate.analyses.experiments import page
from quorate.runs.report.figures import Picture
from tests.analyses.experiments.made import experiment

RESULTS = {"lr=0.01": (0.5, 0.51, 0.49), "lr=0.1": (0.9, 0.92, 0.88), "<b>": (0.7, 0.7, 0.71)}


@pytest.mark.integration
def test_each_run_is_a_point_and_the_best_variant_is_on_top():
    found = experiment(RESULTS)
    figure = page.plot_intervals(found).figure
    assert len(figure.data[0].x) == 9
    assert figure.data[1].y[-1] == "lr=0.1"


def test_numeric_setting_becomes_a_plot_axis():
    (picture,) = page.plot_by_setting(experiment(RESULTS, optimizer__lr=[0.01, 0.1, 1.0], task__name=["a", "a", "a"]))
    assert picture.title == "By optimizer.lr"
    assert [list(line.x) for line in picture.figure.data] == [[0.01, 0.1, 1.0]]
    assert picture.figure.layout.xaxis.type == "log"


@pytest.mark.integration
def test_page_escapes_html_in_names(tmp_path, monkeypatch):
    monkeypatch.setattr(page, "plot_curves", lambda found: Picture("none", None, ""))
    text = page.write(experiment(RESULTS), "<i>", tmp_path / "page.html").read_text()
    body = text[text.index("<main>") :]
    assert "&lt;i&gt;" in body
    assert "<b>" not in body.replace("\\u003cb\\u003e", "")
