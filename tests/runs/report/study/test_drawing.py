"""Axes hold their values, with few and distinct labels."""

from __future__ import annotations

import math

import pytest

from quorate.runs.report.study.drawing import build_linear_axis, build_ratio_axis


@pytest.mark.parametrize("values", [(0, 1), (0.5, 0.93), (-1300, 4), (3, 3), (0, 0), (1e-8, 3e-8), (-0.021, 0.034)])
def test_a_linear_axis_holds_all_finite_values(values):
    axis = build_linear_axis([*values, math.inf, math.nan])
    assert axis.low - 1e-12 <= min(values) <= max(values) <= axis.high + 1e-12
    assert 2 <= len(set(axis.ticks.values())) == len(axis.ticks) <= 7


@pytest.mark.parametrize("values", [(), (1.001, 1.004), (0.55, 0.9), (0.9, 2.2), (0.04, 31), (0, math.inf)])
def test_equal_ratios_are_equally_far_apart(values):
    axis = build_ratio_axis(values)
    assert 0 < axis.low <= 1 <= axis.high
    assert axis.locate(math.sqrt(axis.low * axis.high)) == pytest.approx(0.5)
    assert 2 <= len(set(axis.ticks.values())) == len(axis.ticks) <= 7
