from __future__ import annotations

import numpy as np
import plotly.graph_objects as go

from quorate.runs.report.lines import LABELS, band, label_ends, label_margin, shorten_label


def test_a_band_holds_the_mean_and_the_range_where_all_curves_are_known():
    found = band([(np.array([0.0, 2.0, 9.0]), np.array([0.0, 2.0, 9.0])), (np.array([1.0, 4.0]), np.array([3.0, 0.0]))])
    assert found.x.tolist() == [1, 2, 4]
    assert found.mean.tolist() == [2, 2, 2]
    assert (found.low.tolist(), found.high.tolist()) == ([1, 2, 0], [3, 2, 4])


def test_curves_without_a_common_point_are_compared_at_the_end_of_the_first():
    assert band([(np.array([1.0]), np.array([5.0])), (np.array([3.0]), np.array([7.0]))]).mean.tolist() == [6]


def test_labels_stand_apart_and_keep_their_order():
    figure = go.Figure().set_subplots(rows=1, cols=1)
    for i in range(LABELS):
        figure.add_scatter(x=[0, 1], y=[0, 0.5 + 0.001 * i], name=f"run {i}", row=1, col=1)
    label_ends(figure, 1, 1, height=200)
    places = [200 * label.y / 0.507 + label.yshift for label in figure.layout.annotations]
    assert [label.text for label in figure.layout.annotations] == [f"run {i}" for i in range(LABELS)]
    assert np.allclose(np.diff(places), 15)


def test_long_names_are_shortened_and_stay_escaped():
    assert shorten_label("&lt;b&gt;" * 10) == "&lt;b&gt;" * 7 + "&lt;b\N{HORIZONTAL ELLIPSIS}"
    assert label_margin(["a" * 100]) == label_margin(["a" * 24])
