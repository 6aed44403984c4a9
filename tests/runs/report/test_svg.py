"""Figures fit into any page, and leave the user's own plots alone."""

from __future__ import annotations

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import pytest

from quorate.runs.report.svg import open_axes, render_svg
from tests.runs.report.charts import list_texts

pytestmark = pytest.mark.integration


def draw(label="loss"):
    with open_axes(200, 100) as axes:
        axes.plot([1, 2], [3, 4], "o-")
        axes.set_xlabel(label)
        return render_svg(axes, label, f"about {label}")


@pytest.mark.parametrize(
    ("label", "shown"),
    [
        *((each, each) for each in ("<b> & \"'", r"from $1_ to $\x", "東京 हिन्दी", 'id="a" style="b: c"')),
        ("a\x07\udc80\ufffeb", r"a\x07\udc80 b"),
    ],
)
def test_a_label_stays_text_without_a_warning(label, shown):
    svg = draw(label)
    root = ElementTree.fromstring(svg)
    assert shown in list_texts(svg)
    assert (root.get("role"), root.findtext("{*}title"), root.findtext("{*}desc")) == ("img", shown, f"about {shown}")


def test_a_figure_needs_no_inline_style_and_has_the_colour_of_the_page():
    svg = draw()
    assert "style" not in svg
    assert "#000000" not in svg
    assert ElementTree.fromstring(svg).get("fill") == "currentColor"


def test_figures_refer_to_their_own_ids_only():
    figures = [draw("a"), draw("b")]
    ids = [set(re.findall(r' id="(.*?)"', each)) for each in figures]
    assert [set(re.findall(r'(?:href="|url\()#([\w-]+)', each)) for each in figures] == ids
    assert ids[0]
    assert not ids[0] & ids[1]


def test_threads_get_the_same_bytes_whatever_the_users_settings_and_keep_them():
    import matplotlib

    expected = draw()
    with matplotlib.rc_context({"font.size": 30, "text.usetex": True, "svg.fonttype": "path"}):
        settings = matplotlib.rcParams.copy()
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(draw, ["loss"] * 4)) == {expected}
        assert matplotlib.rcParams.copy() == settings


@pytest.mark.processes
def test_matplotlib_is_imported_when_a_chart_is_drawn_and_pyplot_never():
    script = """
import sys
from quorate.runs.report import figure_file, line_chart, page, sketch
print("matplotlib" in sys.modules)
line_chart.draw_lines({"loss": [(1, 2)]}, "step", "")
print("matplotlib" in sys.modules, "matplotlib.pyplot" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "False\nTrue False\n"
