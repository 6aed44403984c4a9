"""The public page of a training with volunteers: progress and credits, as HTML without scripts or other files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from quorate.core import units

_SECONDS = 10  # after which a browser loads the page again
_WIDTH, _HEIGHT = 600, 140  # of the curve
_STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color: #1b1f24; }
h1 { font-size: 1.5rem; margin-bottom: .2rem; }
progress { width: 100%; height: 1rem; }
dl { display: flex; flex-wrap: wrap; gap: .5rem 2.5rem; }
dt { color: #57606a; font-size: .85rem; } dd { margin: 0; font-size: 1.3rem; }
table { border-collapse: collapse; width: 100%; }
th, td { text-align: left; padding: .35rem .8rem .35rem 0; border-bottom: 1px solid #d0d7de; overflow-wrap: anywhere; }
td.number, th.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap; }
.excluded { color: #a40e26; } .away { color: #57606a; }
svg { width: 100%; height: auto; } polyline { fill: none; stroke: #0969da; stroke-width: 2; }
code { background: #f6f8fa; padding: .15rem .35rem; overflow-wrap: anywhere; }
@media (prefers-color-scheme: dark) {
  body { background: #0d1117; color: #e6edf3; } code { background: #161b22; } th, td { border-color: #30363d; }
  .away, dt { color: #8d96a0; } .excluded { color: #ff7b72; }
}
"""


def html(document: Mapping[str, Any], command: str) -> str:
    """Return the page.

    Args:
        document: see `quorate.volunteers.credits.document`; all names in it are treated as text.
        command: by which volunteers join.
    """
    name, done, rounds = escape(document["name"]), document["round"], document["rounds"]
    running = document["state"] == "running"
    refresh = f'<meta http-equiv="refresh" content="{_SECONDS}">' if running else ""
    progress = "" if rounds is None else f'<progress value="{done}" max="{rounds}">{done} of {rounds}</progress>'
    invitation = f"<p>Join with your computer: <code>{escape(command)}</code></p>" if running else ""
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">{refresh}
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{name}: volunteers</title><style>{_STYLE}</style></head><body>
<h1>{name}</h1>
{invitation}
{progress}
<dl>{_facts(document)}</dl>
{_curve(document["loss"])}
<h2>Volunteers</h2>
{_table(document["volunteers"])}
<p><a href="status.json">The same as JSON</a></p>
</body></html>
"""


def _facts(document: Mapping[str, Any]) -> str:
    rounds, accuracy, left = document["rounds"], document["accuracy"], document["seconds_left"]
    facts = {
        "state": {"running": "in progress", "over": "finished"}.get(document["state"], "paused"),
        "updates of the model": f"{document['round']:,}" + ("" if rounds is None else f" of {rounds:,}"),
        "accuracy on test data": None if accuracy is None else f"{accuracy:.1%}",
        "samples contributed": _count(document["samples"]),
        "time left": None if not left else f"about {units.seconds(left)}",
    }
    return "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in facts.items() if value is not None)


def _count(samples: float) -> str:
    return f"{samples:,.0f}" if samples < 1e13 else f"{samples:.1e}"


def _curve(points: Sequence[Sequence[float]]) -> str:
    """Return the training loss by round as a line."""
    if len(points) < 2:
        return ""
    rounds, losses = zip(*points, strict=True)
    low, span, first = min(losses), max(losses) - min(losses) or 1.0, rounds[0]
    placed = " ".join(
        f"{(at - first) / (rounds[-1] - first or 1) * _WIDTH:.1f},{(1 - (loss - low) / span) * (_HEIGHT - 4) + 2:.1f}"
        for at, loss in points
    )
    return (
        f'<figure><svg viewBox="0 0 {_WIDTH} {_HEIGHT}" role="img" aria-label="training loss">'
        f'<polyline points="{placed}"/></svg>'
        f"<figcaption>training loss, from {losses[0]:.3g} to {losses[-1]:.3g}</figcaption></figure>"
    )


def _table(volunteers: Sequence[Mapping[str, Any]]) -> str:
    if not volunteers:
        return "<p>Nobody has joined yet.</p>"
    rows = "".join(
        f'<tr class="{escape(row["state"])}"><td>{escape(row["name"])}</td>'
        f'<td class="number">{_count(row["samples"])}</td><td class="number">{row["share"]:.1%}</td>'
        f"<td>{escape(row['state'])}{': ' + escape(row['reason']) if row['reason'] else ''}</td></tr>\n"
        for row in volunteers
    )
    head = '<th>name</th><th class="number">samples</th><th class="number">share</th><th>state</th>'
    return f"<table><thead><tr>{head}</tr></thead><tbody>\n{rows}</tbody></table>"
