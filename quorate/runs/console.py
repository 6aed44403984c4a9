"""The console through which commands print; it never interprets strings as markup or terminal codes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from quorate.core.terminal import escape_controls


class TextConsole(Console):
    """A console that shows control characters as escape sequences. Colours come from styles only."""

    def __init__(self, **options: Any) -> None:
        """Create a Rich console with soft wrapping, and without markup, emoji or highlighting by default."""
        super().__init__(**{"markup": False, "emoji": False, "highlight": False, "soft_wrap": True, **options})

    def render_str(self, text: str, **options: Any) -> Text:
        """Convert a string; it is escaped first, so that tables measure the width that it will have."""
        return super().render_str(escape_controls(text), **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render an object with control characters escaped, except in rich's own cursor control segments."""
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=escape_controls(segment.text))
