"""Matplotlib's figures as SVG elements for pages and notebooks. Matplotlib is imported when the first one is drawn."""

from __future__ import annotations

import hashlib
import re
import threading
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import StringIO
from typing import TYPE_CHECKING
from xml.dom import minidom

from markupsafe import Markup

from quorate.core.terminal import escape_controls

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LARGEST = 1e300
"""The largest magnitude on an axis. Matplotlib's margins and ticks overflow near the largest float."""
FAINT = "#8a919b"
_STYLE = {
    "font.size": 12,
    "text.parse_math": False,  # a user's `$` is a dollar sign
    "svg.fonttype": "none",  # text stays text, which the browser draws with its own fonts
    "svg.hashsalt": "quorate",  # without it, ids are random
    "savefig.transparent": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": FAINT,
    "axes.formatter.useoffset": False,
    "axes.axisbelow": True,
    "grid.color": FAINT,
    "grid.alpha": 0.25,
    "legend.frameon": False,
}
_LOCK = threading.Lock()


@contextmanager
def open_axes(width: float, height: float) -> Iterator[Axes]:
    """Yield axes of this size in pixels, in a figure of their own. Draw, and call `render_svg`, inside the block.

    Matplotlib's settings are global. They are replaced only inside the block, and one thread draws at a time.
    """
    with _LOCK:  # also for the first import, because matplotlib's modules import each other
        from matplotlib import figure, style

    with _LOCK, style.context(["default", _STYLE]):
        # Matplotlib's font only measures our texts, so it need not have all letters. Other modules still get warnings.
        warnings.filterwarnings("ignore", "Glyph |Matplotlib currently does not support", module=re.escape(__name__))
        yield figure.Figure(figsize=(width / 72, height / 72), dpi=72).add_axes((0, 0, 1, 1))


def measure_text(lines: Iterable[str]) -> float:
    """Return the width of the widest line in pixels. Call it inside `open_axes`."""
    from matplotlib.font_manager import FontProperties
    from matplotlib.textpath import text_to_path

    font = FontProperties()
    return max(text_to_path.get_text_width_height_descent(_clean(line), font, ismath=False)[0] for line in set(lines))


def render_svg(axes: Axes, title: str, description: str) -> Markup:
    """Return the axes and the texts around them as an `<svg>` element, which is also a valid file.

    Black text gets the colour of the surrounding text.

    Args:
        title: The figure's name for screen readers.
        description: What the figure shows, for readers who can't see it.
    """
    from matplotlib.text import Text

    for text in axes.findobj(Text):
        text.set_text(_clean(text.get_text()))
    file = StringIO()
    no_metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    figure = axes.get_figure(root=True)
    assert figure is not None
    figure.savefig(file, format="svg", bbox_inches="tight", metadata=no_metadata)
    document = minidom.parseString(file.getvalue())
    (root,) = document.getElementsByTagName("svg")
    suffix = hashlib.sha256(file.getvalue().encode()).hexdigest()[:8]
    for element in root.getElementsByTagName("*"):
        _isolate(element, suffix)
    for name, content in (("desc", description), ("title", title)):
        element = document.createElement(name)
        element.appendChild(document.createTextNode(_clean(content)))
        root.insertBefore(element, root.firstChild)
    for name in ("width", "height"):
        root.setAttribute(name, root.getAttribute(name).removesuffix("pt"))
    root.setAttribute("role", "img")
    root.setAttribute("fill", "currentColor")
    root.setAttribute("stroke-linejoin", "round")
    root.setAttribute("font-family", "Helvetica, Arial, sans-serif")
    return Markup(root.toxml())


def _clean(text: str) -> str:
    """Escape the characters that XML forbids, or that would change the text around them."""
    return re.sub("[\t\ufffe\uffff]", " ", escape_controls(text))


def _isolate(element: minidom.Element, suffix: str) -> None:
    """Make an element independent of the page around it.

    Styles become attributes, because a Content-Security-Policy may forbid inline styles, and matplotlib's style sheet
    would apply to the whole page. Ids get the figure's suffix, because all figures of a page share one name space.
    """
    if element.tagName == "style" and element.parentNode is not None:
        element.parentNode.removeChild(element)
    for name, value in element.attributes.items():
        if name == "style":
            element.removeAttribute(name)
            for key, setting in re.findall(r"([\w-]+): ([^;]+)", value):
                if key != "font-family":
                    element.setAttribute(key, "currentColor" if setting == "#000000" else setting)
        elif name == "id" and element.tagName == "g":  # nothing refers to a group
            element.removeAttribute(name)
        elif name in ("id", "xlink:href", "clip-path"):
            element.setAttribute(name, re.sub(r"\w+(?=\)?$)", rf"\g<0>-{suffix}", value))
