"""The operator's live page: the sites, the queue with what runs, waits and has ended, and what needs attention."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import parse_toml, quote_path, read_text
from quorate.core.jsonl import read_lines
from quorate.core.version import VERSION
from quorate.federated.round_log import FILE as ROUNDS
from quorate.federated.round_log import read_rounds
from quorate.network import background
from quorate.network.identity import x509
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run_folder
from quorate.runs.report.study.summary import describe_quality
from quorate.sites.pages import markup
from quorate.sites.pages.alerts import SOON, expiry, is_recent, join_names, recent_problems
from quorate.sites.pages.followed import Events
from quorate.sites.pages.server import Page, require_field
from quorate.sites.queue.entries import OVER, Entry, Queue
from quorate.statistics.results import read_study

_ENDED, _EVENTS = 30, 15  # that are shown
_STILL = 60.0  # seconds without a round that need attention, at least
_PACE = 20  # rounds from which the time left is estimated
_DECISIONS = {"refused": "is refused by", "failed": "has failed at", "asked": "waits for approval at"}
_MEASURES = ("accuracy", "test_loss", "train_loss")
"""Candidate metrics for the chart; the first one that a run records is shown."""


@dataclass(frozen=True)
class Progress:
    """The progress of a running training run.

    Args:
        rounds: total number of rounds; 0: unknown.
        left: estimated seconds remaining; None: unknown, or the run is stalled.
        still: seconds since the last round, if that is unusually long.
        measure: name of the metric that `curve` shows.
        curve: (round, value) pairs of that metric.
    """

    purpose: str = ""
    round: int = 0
    rounds: int = 0
    left: float | None = None
    still: float = 0.0
    measure: str = ""
    curve: Sequence[tuple[float, float]] = ()


def page(queue: Queue, identity: ServerIdentity) -> Page:
    """Create the operator's live page for a queue."""
    view = _View(queue, identity, Events(queue.folder))
    return Page(view.show, view.act, view.report)


@dataclass(frozen=True)
class _View:
    queue: Queue
    identity: ServerIdentity
    events: Events

    def show(self) -> tuple[str, Markup]:
        """Return the page's title and HTML content."""
        entries, sites = self.queue.entries(), self.queue.sites()
        events, problems = self.events.lines(), self.events.problems()
        running = [
            (each, progress(self.queue.run(each.name), each.started)) for each in entries if each.state == "running"
        ]
        alerts = [
            *filter(None, [background.failures()]),
            *_stalled_alerts(running, events),
            *self._alerts(entries, sites, problems),
        ]
        alerts, name = list(dict.fromkeys(alerts)), self.identity.federation
        return f"({len(alerts)}) {name}" if alerts else name, markup.render_template(
            "operator.html",
            federation=name,
            alerts=alerts,
            running=running,
            waiting=[each for each in entries if each.state == "waiting"],
            ended=[(each, self._result(each)) for each in entries if each.state in OVER][:_ENDED],
            sites=sites,
            soon=(datetime.now(UTC) + SOON).isoformat(),
            version=VERSION,
            events=events[:_EVENTS],
            problems=problems,
            undecided=_trainings_awaiting_decision(entries, sites),
            folder=quote_path(self.queue.folder),
        )

    def act(self, form: Mapping[str, str]) -> str:
        """Handle a submitted form: start, cancel or repeat a training run, or change its priority."""
        name, what = require_field(form, "training"), require_field(form, "do")
        if what == "cancel":
            return f"The training {self.queue.cancel(name).name} is cancelled."
        if what == "start":
            return f"The training {self.queue.start(name).name} does not wait for sites that have not decided."
        if what == "repeat":
            return f"The training {name} is repeated as {self.queue.repeat(name).name}."
        if what == "priority":
            given = require_field(form, "priority")
            try:
                entry = self.queue.prioritise(name, int(given))
            except ValueError as error:
                raise RecipeError(f"a priority is a whole number, not {given[:40]!r}", "1") from error
            return f"The training {name} has priority {entry.priority}."
        raise RecipeError(f"this page can't do {what[:40]!r}")

    def report(self, name: str) -> Path | None:
        """Return the path of a training run's HTML report; None if it has none."""
        path = self.queue.run(name) / "report.html"
        return path if any(each.name == name for each in self.queue.entries()) and path.is_file() else None

    def _result(self, entry: Entry) -> dict[str, Any]:
        """Return a training run's model quality as text, and whether it has a report."""
        where, quality = self.queue.run(entry.name), ""
        try:
            facts: Mapping[str, Any] = run_folder.read(where)
        except QuorateError:  # it has not begun
            facts = {}
        accuracy, compared = (facts.get("result") or {}).get("accuracy"), facts.get("comparison") or {}
        if accuracy is not None:
            quality = f"{accuracy:.1%} on test data"
        elif mean := (compared.get("federated") or {}).get("mean"):
            written = f"{mean:.1%}" if compared["measure"] == "accuracy" else f"{compared['measure']} {mean:.4g}"
            quality = f"{written}, averaged over the sites' own test data"
        elif ("regression" in facts or "scored" in facts) and (study := read_study(where)) is not None:
            quality = describe_quality(study)
        return {"quality": quality, "report": (where / "report.html").is_file()}

    def _alerts(
        self, entries: Sequence[Entry], sites: Sequence[Mapping[str, Any]], problems: Sequence[Mapping[str, Any]]
    ) -> Iterator[str]:
        """Yield what needs attention, the most urgent first."""
        for entry in entries:
            if entry.state == "failed" and is_recent(entry.ended):
                yield f"The training {entry.name} has failed: {entry.why}"
        yield from recent_problems(problems, {each.name: each.started for each in entries if each.state == "running"})
        refusing: dict[tuple[str, str, str], list[str]] = {}
        for site in sites:
            for training, decision in site["trainings"].items():
                if decision["state"] in _DECISIONS:
                    refusing.setdefault((training, decision["state"], decision["why"]), []).append(site["name"])
        for (training, state, why), names in refusing.items():
            yield f"The training {training} {_DECISIONS[state]} {join_names(names)}: {why}".removesuffix(": ")
        if away := [site["name"] for site in sites if site["state"] == "away"]:
            yield f"Not connected: {join_names(away)}. `quorate federation attend` has to run there."
        folder = quote_path(self.identity.folder)
        for site in sites:
            if site["state"] != "revoked":
                command = f"`quorate federation invite {folder} {site['name']} --renew`, and give the file to the site"
                yield from expiry(
                    f"The certificate of {site['name']}", datetime.fromisoformat(site["expires"]), command
                )
        command = f"`quorate federation renew {folder}`, and start this server again"
        yield from expiry("This server's certificate", x509.expires(self.identity.cert), command)


def _trainings_awaiting_decision(entries: Sequence[Entry], sites: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return the names of the training runs that are waiting for the decision of a site."""
    return {
        entry.name
        for entry in entries
        for site in sites
        if site["state"] != "revoked" and not entry.without_undecided
        if site["state"] == "away" or site["trainings"].get(entry.name, {"state": "asked"})["state"] == "asked"
    }


def _stalled_alerts(running: Sequence[tuple[Entry, Progress]], events: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield an alert for each stalled training run, with its most recent event."""
    for entry, far in running:
        if far.still:
            last = [each["text"] for each in events if each["training"] == entry.name][:1]
            yield f"The training {entry.name} has done no round for a while: {''.join(last)}"


def progress(where: Path, started: str) -> Progress:
    """Read a run's progress from its folder, which is still missing while the sites agree on their tables' columns.

    Args:
        started: ISO timestamp of the training run's start.
    """
    try:
        recipe = parse_toml(read_text(where / "recipe.toml"))
    except (OSError, ValueError, QuorateError):  # it is missing, or damaged
        since = time.time() - datetime.fromisoformat(started).timestamp()
        return Progress(still=since if since > _STILL else 0.0)
    purpose, total = recipe.get("federation", {}).get("purpose", ""), int(recipe.get("program", {}).get("rounds", 0))
    ended = [(each["round"], each["clock_seconds"]) for each in read_rounds(where)][-_PACE:]
    done, left, pace = ended[-1][0] if ended else 0, None, 0.0
    if len(ended) > 1:
        (first, began), (_, ends) = ended[0], ended[-1]
        pace = (ends - began) / (done - first)
        left = pace * max(0, total - done)
        left = left if left < 600 else 60.0 * round(left / 60)
    still = time.time() - (where / (ROUNDS if ended else "recipe.toml")).stat().st_mtime
    still = still if still > max(_STILL, 10 * pace) else 0.0
    lines = read_lines(where / "metrics.jsonl")
    measure = next((name for name in _MEASURES if any(_is_number(each.get(name)) for each in lines)), "")
    curve = [(each["step"], each[measure]) for each in lines if measure and _is_number(each.get(measure))]
    return Progress(purpose, done, total, None if still else left, still, measure.replace("_", " "), curve)


def _is_number(value: Any) -> bool:
    """Return whether a value is a finite int or float."""
    return isinstance(value, int | float) and math.isfinite(value)
