"""The live page and the report of a federation whose workers run their own loops."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.core.errors import RecipeError
from quorate.core.files import quote_path
from quorate.core.jsonl import read_lines
from quorate.engines.grpc.control_plane import Status
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.recorded import Recorded, read_facts, read_recorded
from quorate.loops.federation.server.storage import STORE
from quorate.network import background
from quorate.runs.federation import live_table
from quorate.runs.report.markup import render
from quorate.runs.report.page import write_text_file
from quorate.sites.pages import markup
from quorate.sites.pages.followed import Followed
from quorate.sites.pages.server import Page

_EVENTS = 30  # that are shown
_CHARTS = {
    "steps_per_second": "steps a second",
    "waiting_share": "share of the time spent waiting",
    "workers": "workers",
}


def make_page(where: Path, query: Callable[[], Status]) -> Page:
    """Return the live page of a running server."""
    recorded = Recorded()
    metrics = Followed(where / "metrics.jsonl", 1, recorded.add)
    events = Followed(where / "events.jsonl", _EVENTS)
    lock = threading.Lock()

    def show() -> tuple[str, Markup]:
        status = query()
        with lock:
            metrics.lines()
            return _make_title(where), _render(where, status, recorded, events.lines(), is_live=True)

    def act(_: Mapping[str, str]) -> str:
        raise RecipeError("this page changes nothing")

    return Page(show, act)


def write_report(where: Path, out: Path) -> Path:
    """Write what a run's folder has recorded as a page that needs no server."""
    recorded = read_recorded(where)
    status = recorded.describe(where, read_facts(where))
    events = [each for each in read_lines(where / "events.jsonl") if each.keys() & {"text", "note"}][::-1][:_EVENTS]
    content = _render(where, status, recorded, events, is_live=False)
    page = render(
        "sites/pages/templates/loops_report.html", title=_make_title(where), style=markup._STYLE, content=content
    )
    return write_text_file(page, out)


def _make_title(where: Path) -> str:
    return f"Federated training: {where.resolve().name}"


def _render(
    where: Path, status: Status, recorded: Recorded, events: Sequence[Mapping[str, Any]], is_live: bool
) -> Markup:
    assert status.training is not None
    titles = {name: name for name in status.training.values} | _CHARTS
    clients = live_table._sort_workers(status.clients)
    curves = {name: [at for at in recorded.curves.get(name, ()) if at[0] <= status.training.step] for name in titles}
    alerts = [status.error]
    if is_live:
        alerts += [live_table._explain_halt(status), background.failures()]
    alerts += [f"`{each.name}`: {each.problem}" for each in clients if each.problem]
    return markup.render_template(
        "loops.html",
        title=_make_title(where),
        now=time.strftime("%Y-%m-%d %H:%M:%S %Z"),
        folder=quote_path(where),
        status=status,
        state=live_table._STATES.get(status.state, status.state),
        is_live=is_live,
        alerts=list(filter(None, alerts)),
        connected=sum(each.state in live_table._BUSY for each in clients),
        charts=[(title, curves[name]) for name, title in titles.items() if curves[name]],
        workers=[(each, live_table._label_worker(each)) for each in clients if each.training is not None],
        earlier=EarlierModels(where / STORE).list_steps(),
        events=[(each.get("step", 0), _describe_event(each), "text" in each) for each in events],
    )


def _describe_event(event: Mapping[str, Any]) -> str:
    for kind in ("joined", "left", "recovered"):
        if kind in event:
            return f"`{event[kind]}` has {kind}"
    return str(event.get("text", event.get("note", "")))
