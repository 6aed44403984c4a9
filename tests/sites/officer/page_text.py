"""The visible text of an HTML page."""

from __future__ import annotations

import re
from html.parser import HTMLParser


def text_of(path):
    """Return what one reads on a page."""
    found = []

    class Reader(HTMLParser):
        def handle_data(self, data):
            found.append(data)

    Reader().feed(path.read_text())
    return re.sub(r"\s+", " ", " ".join(found))
