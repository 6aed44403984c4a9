"""The public page of a run with volunteers: progress and credits, as HTML without scripts or other files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.core import units
from quorate.runs.report.line_chart import draw_lines
from quorate.runs.report.markup import render


def html(document: Mapping[str, Any], command: str) -> str:
    """Render the public progress page as HTML.

    Args:
        document: see `quorate.volunteers.credits.status_document`; all names in it are treated as text.
        command: the command with which volunteers join.
    """
    values: dict[str, Any] = {"training": document, "facts": _summary_facts(document), "count": _format_count}
    if len(points := document["loss"]) > 1:
        ends = f"from {points[0][1]:.3g} to {points[-1][1]:.3g}"
        values |= {"curve": draw_lines({"training loss": points}, "update", ends, size=(700, 160)), "ends": ends}
    return render("volunteers/templates/page.html", title=f"{document['name']}: volunteers", command=command, **values)


def _summary_facts(document: Mapping[str, Any]) -> dict[str, str]:
    """Return the page's summary as formatted values by label, leaving out unknown ones."""
    rounds, accuracy, left = document["rounds"], document["accuracy"], document["seconds_left"]
    facts = {
        "state": {"running": "in progress", "over": "finished"}.get(document["state"], "paused"),
        "updates of the model": f"{document['round']:,}" + ("" if rounds is None else f" of {rounds:,}"),
        "accuracy on test data": None if accuracy is None else f"{accuracy:.1%}",
        "samples contributed": _format_count(document["samples"]),
        "time left": None if not left else f"about {units.seconds(left)}",
    }
    return {name: value for name, value in facts.items() if value is not None}


def _format_count(samples: float) -> str:
    """Format a sample count with thousands separators, or in scientific notation from 1e13 on."""
    return f"{samples:,.0f}" if samples < 1e13 else f"{samples:.1e}"
