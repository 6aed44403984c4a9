"""The charts of notebooks and live pages show their values."""

from __future__ import annotations

import sys
from math import inf, nan

import pytest

from quorate.runs.report.line_chart import draw_lines
from tests.runs.report.charts import list_texts, read_lines, read_ticks

pytestmark = pytest.mark.integration
BLUE = "#3b8fd9"


def test_finite_values_are_drawn_at_their_steps():
    svg = draw_lines({"loss": [(1, 3.0), (2, nan), (3, 0.5), (4, inf), (9, 1.0)]}, "round", "")
    assert read_lines(svg, BLUE, 0) == [pytest.approx([1, 3, 9])]
    assert read_lines(svg, BLUE, 1) == [pytest.approx([3, 0.5, 1])]


@pytest.mark.parametrize(("values", "ends"), [((0.81, 0.82), (0.8, 0.9)), ((1, 1), (0.9, 1)), ((0, 0), (0, 0.1))])
def test_an_axis_of_percentages_ends_at_multiples_of_ten(values, ends):
    _, ticks = read_ticks(draw_lines({"accuracy": list(enumerate(values))}, "round", "", percent=True), 1)
    assert (ticks[0], ticks[-1]) == ends


@pytest.mark.parametrize("values", [(), (nan,), (2,), (5e-324, 0), (-1e300, 1e300), (0, sys.float_info.max)])
def test_few_or_extreme_values_give_a_chart(values):
    assert "round" in list_texts(draw_lines({"loss": list(enumerate(values))}, "round", ""))


def test_a_chart_is_drawn_again_only_if_it_has_changed():
    points = [[1, 2.0], [2, nan]]
    first = draw_lines({"loss": points}, "round", "")
    assert draw_lines({"loss": [[1, 2.0], [2, float("nan")]]}, "round", "") is first
    points[1][1] = 1.0
    assert draw_lines({"loss": points}, "round", "") != first
