"""HTML of live pages: Jinja's templates, which escape what is inserted, and a policy that allows no other script."""

from __future__ import annotations

import base64
import hashlib
import re
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from markupsafe import Markup, escape

from quorate.core.log import Problem
from quorate.runs.federation.live_table import format_duration
from quorate.runs.report.line_chart import draw_lines
from quorate.runs.report.markup import environment, render

_FOLDER = Path(__file__).with_name("templates")
_CODE = re.compile("`([^`]+)`")
_LONGEST = 600  # letters of a text from elsewhere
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
    is_share = name == "accuracy" and all(0 <= value <= 1 for _, value in points)  # a script may log percent
    form = ".1%" if is_share else ".3g"
    first, last = (f"{value:{form}} after {unit} {at}" for at, value in (points[0], points[-1]))
    svg = draw_lines({name: points}, unit, f"{first}, {last}", percent=is_share)
    return Markup("<figure>{}<figcaption>{}: {}</figcaption></figure>").format(svg, name, last)
