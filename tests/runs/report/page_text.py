"""The text of a report, and a string that reports must escape."""

from __future__ import annotations

from plotly.offline import get_plotlyjs

HOSTILE = "</script><script>alert(1)</script>"


def body(page) -> str:
    """Return the page without the library, which is full of everything that is looked for."""
    text = page.read_text(encoding="utf-8")
    assert get_plotlyjs() in text
    return text.replace(get_plotlyjs(), "")
