"""The sketch of a run is valid, escaped markup."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.runs.report.sketch import sketch

VALUES = st.none() | st.floats(allow_nan=True, allow_infinity=True) | st.text(max_size=3)


@pytest.mark.integration
@given(st.lists(st.fixed_dictionaries({"step": st.integers(1, 99), "accuracy": VALUES, "test_loss": VALUES})))
def test_any_metrics_give_markup(lines):
    ElementTree.fromstring(f"<div>{sketch(['<b>run & co</b>'], lines)}</div>")


def test_a_curve_has_a_point_for_each_evaluation():
    lines = [{"step": 10, "accuracy": 0.5}, {"step": 20}, {"step": 30, "accuracy": 0.9}]
    root = ElementTree.fromstring(f"<div>{sketch(['a'], lines)}</div>")
    curves = root.findall(".//{http://www.w3.org/2000/svg}polyline")
    assert [len(curve.get("points", "").split()) for curve in curves] == [2]
