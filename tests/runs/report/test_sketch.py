"""The sketch of a run is valid, escaped markup."""

from __future__ import annotations

import re
from math import inf, nan
from xml.etree import ElementTree

import pytest

from quorate.runs.report.sketch import sketch
from tests.runs.report.charts import list_texts, read_lines


def test_a_metric_without_two_numbers_has_no_chart():
    lines = [{"step": step, "accuracy": value} for step, value in enumerate((None, "a", nan, inf, 0.5))]
    root = ElementTree.fromstring(sketch(["<b>run & co</b>"], lines))
    assert "".join(root.itertext()).strip() == "<b>run & co</b>"
    assert root.find(".//{*}svg") is None


@pytest.mark.integration
def test_a_curve_has_a_point_for_each_evaluation():
    lines = [{"step": 10, "accuracy": 0.5}, {"step": 20}, {"step": 30, "accuracy": 0.9}]
    (svg,) = re.findall("<svg.*?</svg>", sketch(["a"], lines, "rounds"), re.DOTALL)
    assert {"accuracy", "rounds"} <= set(list_texts(svg))
    assert read_lines(svg, "#3b8fd9", 0)[0] == pytest.approx([10, 30])
    assert read_lines(svg, "#3b8fd9", 1)[0] == pytest.approx([0.5, 0.9])
