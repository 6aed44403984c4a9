"""HTML of live pages: Jinja's templates, which escape what is inserted, and a policy that allows no other script."""

from __future__ import annotations

import base64
import hashlib
import math
import re
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from markupsafe import Markup, escape

from quorate.core.log import Problem
from quorate.runs.federation.live_table import format_duration
from quorate.runs.report.markup import environment, render

_FOLDER = Path(__file__).with_name("templates")
_CODE = re.compile("`([^`]+)`")
_LONGEST = 600  # letters of a text from elsewhere
_WIDTH, _HEIGHT, _LEFT, _BELOW = 600, 190, 72, 24  # of a chart, and of the room for its numbers
_STYLE, _SCRIPT = (Markup((_FOLDER / name).read_text(encoding="utf-8")) for name in ("page.css", "page.js"))


def hash_source(text: str) -> str:
    """Return the "hash-source" that allows an inline script or style in W3C's Content Security Policy Level 3."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


POLICY = (
    f"default-src 'none'; script-src {hash_source(_SCRIPT)}; style-src {hash_source(_STYLE)}; connect-src 'self';"
    " form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)


def render_template(template: str, **values: Any) -> Markup:
    """Render a live page's template; `Markup` values are inserted as they are, and all other text is escaped."""
    environment().filters.update(when=when, short=short, duration=format_duration, chart=chart, key=key)
    return Markup(render(f"sites/pages/templates/{template}", **values))


def document(title: str, content: Markup, said: str = "") -> str:
    """Render a whole HTML page around `content`.

    Args:
        said: the result message of the last submitted form, or a `Problem`.
    """
    more = {"style": _STYLE, "script": _SCRIPT, "zone": time.strftime("%Z, UTC%z")}
    return render_template(
        "frame.html", title=title, content=content, said=said, problem=isinstance(said, Problem), **more
    )


def alert(text: str) -> Markup:
    """Render page content that consists of one error message."""
    return Markup('<h1>Quorate</h1><p role="alert">{}</p>').format(text)


def short(text: str, longest: int | None = _LONGEST) -> Markup:
    """Escape a text for HTML, blanking unprintable characters, and turning backticks into `<code>`.

    Args:
        longest: The number of characters after which "..." replaces the rest; None for no limit.
    """
    shown = "".join(sign if sign.isprintable() else " " for sign in str(text)[:longest])
    if len(shown) < len(str(text)):
        shown += " ..."
    return Markup(_CODE.sub(r"<code>\1</code>", str(escape(shown))))


def when(text: str) -> Markup:
    """Render an ISO timestamp as an HTML `<time>` element in this machine's time zone."""
    try:
        moment = datetime.fromisoformat(text).astimezone()
    except ValueError:
        return short(text)
    form = "%H:%M:%S" if moment.date() == datetime.now().date() else "%Y-%m-%d %H:%M"
    return Markup('<time datetime="{}">{}</time>').format(moment.isoformat(timespec="seconds"), moment.strftime(form))


def key(text: str) -> str:
    """Return a short hash that identifies a text within a page."""
    return hashlib.sha256(text.encode("utf-8", "replace")).hexdigest()[:12]


def chart(points: Sequence[tuple[float, float]], name: str, unit: str = "round") -> Markup:
    """Render a metric over rounds as an SVG line chart.

    Args:
        points: (round, value) pairs.
        unit: the word for a round.
    """
    values, last = [value for _, value in points], points[-1][0]
    low, high = min(values), max(values)
    is_share = name == "accuracy" and 0 <= low <= high <= 1  # a script may log percent
    if is_share:  # in steps of 10 %, so that noise looks small
        low, high = math.floor(10 * low) / 10, math.ceil(10 * high) / 10
    span, top, height = high - low, 10, _HEIGHT - _BELOW - 20

    def y_coordinate(value: float) -> float:
        return top + (high - value) / span * height if span else top + height / 2

    def format_value(value: float) -> str:
        return f"{value:.1%}" if is_share else f"{value:.3g}"

    return render_template(
        "chart.html",
        placed=[(_LEFT + at / (last or 1) * (_WIDTH - _LEFT - 6), y_coordinate(value)) for at, value in points],
        marks=[(y_coordinate(value), format_value(value)) for value in ({low, high} if span else {low})],
        name=name,
        unit=unit,
        ends=[(points[place][0], format_value(values[place])) for place in (0, -1)],
        last=last,
        width=_WIDTH,
        height=_HEIGHT,
        left=_LEFT,
    )
