"""Prints the links that a run's workers have measured, and records them in `run.json`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from quorate.core.log import print_event
from quorate.exchange.collectives.common.measured_links import MeasuredLink
from quorate.exchange.exchange import Exchange
from quorate.runs import run_folder

_KEY = "measured_links"
_MEGABIT = 125_000  # bytes


def report_links(exchange: Exchange, where: Path) -> Exchange:
    """Return an exchange whose collective reports its measurement for the run in the folder `where`."""
    return replace(exchange, collective=partial(exchange.collective, on_links=partial(_report, where)))  # type: ignore[call-arg]


def _report(where: Path, links: Sequence[MeasuredLink]) -> None:
    facts = run_folder.read(where)
    # Each group of ranks measures by itself, but only one process may write the file.
    if links[0].rank == 0:
        run_folder.update(where, {_KEY: [each._asdict() for each in links]})
    if not facts.get(run_folder.WITHOUT_REPORT):
        print_event("\n".join(["measured links:", *map(_describe, links)]))


def _describe(link: MeasuredLink) -> str:
    part = f"sums {100 * link.share:.1f} % of the entries"
    if link.is_closed:
        part = "accepts no connections, and sums nothing"
    elif link.only_sums:
        part += ", and computes no gradients"
    return f"  rank {link.rank}: {link.rate / _MEGABIT:,.1f} Mbit/s, {part}"
