"""The table row of a run with `split_work`: how much sooner it ends, and how good its model is."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean
from typing import Any

from benchmarks.support.figures import figure


def format_with_range(values: Sequence[float], style: str, unit: str = "") -> str:
    """Return the mean of some seeds in a format such as "+.2f", with their range if there are several."""
    text = f"{mean(values):{style}}{unit}"
    if len(values) == 1:
        return text
    return f"{text} ({min(values):{style}} to {max(values):{style}})"


def record_speed_up(
    name: str,
    speed_ups: Sequence[float],
    metrics: Sequence[float],
    limit: float,
    *,
    table: str,
    row: str,
    column: str = "speed-up",
    goal: float | None = None,
    **more: Any,
) -> None:
    """Record a speed-up, and the quality of the model in columns of their own.

    Args:
        speed_ups: The speed-up of each seed.
        metrics: The held-out metric of each seed; lower is better.
        limit: The highest mean metric that is as good as one machine's.
        column: The heading of the speed-up's column.
        more: Context that is stored with the speed-up.
    """
    place = {"table": table, "row": row}
    text = format_with_range(speed_ups, ".2f")
    figure(name, mean(speed_ups), goal, column=column, text=text, metrics=list(metrics), limit=limit, **place, **more)
    changes = [100 * (metric / limit - 1) for metric in metrics]
    change_style = "+.2f" if abs(mean(changes)) >= 0.005 else "+.3f"  # a narrow miss must not read as 0.00
    is_as_good = mean(metrics) <= limit
    cells = {
        "metric": (mean(metrics), f"{mean(metrics):#.5g}"),
        "limit": (limit, f"{limit:#.5g}"),
        "change from the limit": (mean(changes), format_with_range(changes, change_style, " %")),
        "seeds": (len(metrics), str(len(metrics))),
        "as good": (float(is_as_good), "yes" if is_as_good else "no"),
    }
    for heading, (value, text) in cells.items():
        figure(f"{name}: {heading}", value, column=heading, text=text, **place)
