"""The Jinja environment of all HTML. It escapes every inserted value that is not `Markup`.

A template is named by its path in the package. Jinja is imported when the first one is rendered.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from quorate.core import units
from quorate.runs.report.theme import use_theme_colours

if TYPE_CHECKING:
    from jinja2 import Environment

NOTEBOOK = "runs/report/templates/notebook.html"
"""The template with the macros for outputs of notebook cells."""


class Styled(NamedTuple):
    """A table cell with a CSS class. Any other value in a row is shown as text."""

    text: str
    kind: str


@cache
def environment() -> Environment:
    """Return the environment, in which an undefined variable is an error."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    loader = PackageLoader("quorate", ".")
    made = Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    made.filters |= {"size": units.size, "count": units.count, "themed": use_theme_colours}
    return made


def render(template: str, /, **values: Any) -> str:
    """Render a template with the given variables."""
    return environment().get_template(template).render(values)


def macros(template: str = "runs/report/templates/parts.html") -> Any:
    """Return an object whose methods are the macros of a template; by default, those that all stored pages share.

    Macros return `Markup`, which escapes any string that is added to it. Public functions convert it with `str`.
    """
    return environment().get_template(template).module
