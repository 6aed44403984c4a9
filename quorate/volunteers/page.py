"""The public page of a run with volunteers: progress and credits, as HTML without scripts or other files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from quorate.core import units
from quorate.runs.report.markup import render

_WIDTH, _HEIGHT = 600, 140  # of the curve


def html(document: Mapping[str, Any], command: str) -> str:
    """Render the public progress page as HTML.

    Args:
        document: see `quorate.volunteers.credits.status_document`; all names in it are treated as text.
        command: the command with which volunteers join.
    """
    values = {
        "training": document,
        "facts": _summary_facts(document),
        "curve": _loss_curve(document["loss"]),
        "count": _format_count,
    }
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


def _loss_curve(points: Sequence[Sequence[float]]) -> dict[str, Any] | None:
    """Return the training loss by round in SVG coordinates; None if there are too few points for a line."""
    if len(points) < 2:
        return None
    rounds, losses = zip(*points, strict=True)
    low, span, first = min(losses), max(losses) - min(losses) or 1.0, rounds[0]
    placed = " ".join(
        f"{(at - first) / (rounds[-1] - first or 1) * _WIDTH:.1f},{(1 - (loss - low) / span) * (_HEIGHT - 4) + 2:.1f}"
        for at, loss in points
    )
    return {"box": f"0 0 {_WIDTH} {_HEIGHT}", "points": placed, "ends": f"from {losses[0]:.3g} to {losses[-1]:.3g}"}
