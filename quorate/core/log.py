"""Log lines with time and level; logging functions take plain text, and `Problem` marks a warning."""

from __future__ import annotations

import sys
import time
from functools import cache

from quorate.core.terminal import escape_line, escape_paragraph


class Problem(str):
    """A log line about something that went wrong; it is logged as a warning."""

    __slots__ = ()


class Notice(str):
    """A harmless fact, such as a setting without an effect. It is no warning, but is always shown."""

    __slots__ = ()


def format_log_line(text: str) -> str:
    """Prefix a text with the local time and its level, INFO or WARNING; see `escape_line`."""
    level = "WARNING" if isinstance(text, Problem) else "INFO"
    line = escape_line(text.replace("\nhint: ", "; hint: "))
    return f"{time.strftime('%Y-%m-%d %H:%M:%S')} {level:7} {line}"


def print_event(text: str) -> None:
    """Print a text to standard error, without time and level; see `escape_paragraph`."""
    print(escape_paragraph(text), file=sys.stderr, flush=True)


@cache
def print_once(text: str) -> None:
    """Print a harmless fact to standard error, unless this process has printed it before."""
    print_event(text)


def log_to_stderr(text: str) -> None:
    """Print a line to standard error, with time and level."""
    print(format_log_line(text), file=sys.stderr, flush=True)
