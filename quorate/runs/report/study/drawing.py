"""A finished figure of a study, which the page shows and offers as a file."""

from __future__ import annotations

import re
from base64 import b64encode
from typing import NamedTuple

from markupsafe import Markup

BLUE = "#0072b2"
LINE = 15  # pixels from one line of text to the next


class Drawing(NamedTuple):
    """A figure.

    Args:
        title: The figure's name, also used for its file.
        caption: The text below the figure.
    """

    title: str
    svg: Markup
    caption: str = ""

    @property
    def file_name(self) -> str:
        """The file name under which a browser saves the figure."""
        return "-".join(re.findall(r"\w+", self.title.lower())) + ".svg"

    @property
    def address(self) -> str:
        """A data URL of the figure as an SVG file."""
        return f"data:image/svg+xml;base64,{b64encode(self.svg.encode()).decode()}"
