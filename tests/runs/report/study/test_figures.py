"""The figures of a study show its values, as read from their axes."""

from __future__ import annotations

from math import inf, nan

import pytest

from quorate.runs.report.study import curves
from quorate.runs.report.study.drawing import BLUE
from quorate.runs.report.study.forest import Forest, ForestRow
from quorate.statistics.results import Estimate
from tests.runs.report.charts import list_texts, read_lines, read_ticks
from tests.runs.report.study.studies import around, make_study, performance

pytestmark = pytest.mark.integration


def make_forest(intervals, scale):
    rows = [
        ForestRow(f"row {i}", ["text"], Estimate(value=(lower + upper) / 2, lower=lower, upper=upper))
        for i, (lower, upper) in enumerate(intervals)
    ]
    return Forest("Title", ["Label", "Cell"], rows, "Caption", float(scale == "ratio"), scale)


@pytest.mark.parametrize(
    ("scale", "interval"),
    [
        *(("ratio", each) for each in [(1.001, 1.004), (0.55, 0.9), (0.9, 4.4), (0.04, 31), (1, 1)]),
        ("linear", (-1300, -4)),
        ("share", (-0.021, 0.034)),
    ],
)
def test_an_interval_is_drawn_between_its_bounds(scale, interval):
    forest = make_forest([interval], scale)
    (drawing,) = forest.draw()
    _, ticks = read_ticks(drawing.svg, 0)
    assert 2 <= len(set(ticks)) == len(ticks) <= 7
    assert read_lines(drawing.svg, BLUE, 0, scale == "ratio") == [pytest.approx(interval, rel=1e-5)]
    assert not forest.is_cut


@pytest.mark.parametrize("scale", ["ratio", "linear"])
def test_an_infinite_interval_ends_in_an_arrow_and_nan_has_no_mark(scale):
    forest = make_forest([(2, 3), (2, inf), (nan, nan)], scale)
    (drawing,) = forest.draw()
    finite, infinite, *others = read_lines(drawing.svg, BLUE, 0, scale == "ratio")
    assert [*finite, infinite[0]] == pytest.approx([2, 3, 2], rel=1e-5)
    assert infinite[1] >= max(read_ticks(drawing.svg, 0)[1])
    assert not any(others)
    assert drawing.svg.count(f'fill="{BLUE}"') == 2  # the square of the first row, and the arrow
    assert forest.is_cut


def test_a_long_forest_is_divided_into_pages_with_one_axis():
    drawings = make_forest([(i, i + 1) for i in range(40)], "linear").draw()
    assert [each.file_name for each in drawings] == ["title-1.svg", "title-2.svg"]
    labels = [text for each in drawings for text in list_texts(each.svg) if text.startswith("row")]
    assert labels == [f"row {i}" for i in range(40)]
    assert read_ticks(drawings[0].svg, 0) == read_ticks(drawings[1].svg, 0)
    assert make_forest([], "ratio").draw() == []


def test_the_roc_curve_and_the_calibration_show_their_points():
    found = performance(0.8).model_copy(update={"roc": ((1, 1), (0.2, 0.7), (0, 0))})
    roc = curves.draw_roc(found, "a").svg
    assert read_lines(roc, BLUE, 0) == [pytest.approx([0, 0.2, 1], abs=1e-6)]
    assert read_lines(roc, BLUE, 1) == [pytest.approx([0, 0.7, 1], abs=1e-6)]
    calibration = curves.draw_calibration(found, "a", is_probability=True).svg
    assert read_lines(calibration, BLUE, 0)[0] == pytest.approx([0.1, 0.4, 0.8])
    expected = [[0.12, 0.42, 0.82], [0.07, 0.17], [0.37, 0.47], [0.77, 0.87]]
    assert read_lines(calibration, BLUE, 1) == [pytest.approx(each) for each in expected]


def test_a_survival_curve_begins_at_100_percent_above_its_numbers_at_risk():
    study = make_study()
    changes = {"times": (10, 40), "survival": (around(0.9, 0.1), around(0.3, 0.1)), "at_risk": (70, None)}
    curve = study.survival[0].model_copy(update=changes | {"at_start": 80})
    (drawing,) = curves.draw_survival(study.model_copy(update={"survival": (curve,)}))
    assert read_lines(drawing.svg, BLUE, 0)[0] == pytest.approx([0, 10, 40], abs=1e-5)
    assert read_lines(drawing.svg, BLUE, 1)[0] == pytest.approx([1, 0.9, 0.3])
    assert list_texts(drawing.svg)[-5:] == ["Number at risk", "x", "80", "70", "†"]
