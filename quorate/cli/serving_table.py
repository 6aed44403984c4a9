"""A live table of a server's answers: where they were computed, and how long they took."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

if TYPE_CHECKING:
    from quorate.serving.endpoint.roles import Running
    from quorate.serving.tiers.latencies import PlaceStatistics


def _milliseconds(seconds: float | None) -> str:
    """Format a duration in seconds as milliseconds, or as "-" if it is None."""
    return "-" if seconds is None else f"{1000 * seconds:.1f} ms"


def serving_table(running: Running) -> RenderableType:
    """Return a table of answer counts and latencies by tier, with the state of the link to the next tier."""
    statistics, state = running.statistics, running.link_state
    table = Table(box=None, pad_edge=False)
    for name in ("computed by", "answers", "share", "median", "99 %"):
        table.add_column(name, justify="left" if name == "computed by" else "right")

    def add_place_row(name: str, place: PlaceStatistics) -> None:
        """Add a table row with the number of answers, their share of the total, and the p50 and p99 latencies."""
        share = f"{place.answers / max(1, statistics.total.answers):.0%}"
        table.add_row(Text(name), str(place.answers), share, _milliseconds(place.p50), _milliseconds(place.p99))

    for name, place in sorted(statistics.places.items()):
        add_place_row(name, place)
    if len(statistics.places) != 1:
        add_place_row("all", statistics.total)
    lines = [f"{running.waiting()} waiting, {statistics.busy} refused as busy, {statistics.failed} failed"]
    if state is not None:
        up = f"up, round trip {_milliseconds(state.round_trip)}"
        lines.append(f"next tier: {up if state.up else f'down, {state.problem}'}")
    return Group(table, *map(Text, lines))


class _LazyRenderable:
    """A rich renderable that rebuilds its content on every refresh."""

    def __init__(self, content: Callable[[], RenderableType]) -> None:
        self._content = content

    def __rich__(self) -> RenderableType:
        return self._content()


def live(running: Running, console: Console) -> AbstractContextManager[Live]:
    """Return a context manager that keeps the table updated on the console, and leaves it there on exit."""
    return Live(_LazyRenderable(lambda: serving_table(running)), console=console, refresh_per_second=2)
