"""Live tables of a federation's rounds and of the state of its clients."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from quorate.core.units import size
from quorate.runs.progress import ProgressLines, Write, write_line

if TYPE_CHECKING:
    from quorate.engines.grpc.control_plane import ClientStatus, Status  # needs gRPC
    from quorate.runs.recorder import Progress

_ROWS = 8  # evaluations that are shown
_CLIENTS = 30  # clients that are shown
_LABELS = {
    "asked": "training",
    "sending": "sending reply",
    "replied": "replied",
    "waiting": "idle",
    "away": "disconnected",
    "never seen": "not connected yet",
    "refused": "refused",
    "ended": "ended",
    "shut out": "excluded",
}
"""The display label of each client state in a `Status`."""
_STATES = {"over": "finished"}
"""The display label of each run state in a `Status`."""
_ENDED = ("over", "stopped", "failed")
_BUSY, _IDLE = ("asked", "sending", "replied"), ("waiting",)
_TRAFFIC = ("sent", "received")


def format_duration(count: float | None) -> str:
    """Format seconds with at most two units: `7 s`, `3 min 20 s`, `2 h 5 min`, `4 d 3 h`."""
    if count is None:
        return "-"
    whole = round(count)
    for unit, worth, smaller, smaller_worth in (("d", 86400, "h", 3600), ("h", 3600, "min", 60), ("min", 60, "s", 1)):
        if whole >= worth:
            rest = whole % worth // smaller_worth
            return f"{whole // worth} {unit}" + (f" {rest} {smaller}" if rest else "")
    return f"{whole} s"


def _sanitize_text(text: str) -> Text:
    """Return text without markup or control characters: a client may have chosen it."""
    return Text("".join(sign if sign.isprintable() else "?" for sign in text))


def _format_metrics(values: Mapping[str, float]) -> str:
    return "  ".join(f"{name} {value:.4f}" for name, value in values.items()) or "-"


def _is_hanging(status: Status) -> bool:
    """Return whether workers are connected, and all of them hang."""
    states = {each.state for each in status.clients}
    return "stalled" in states and states.isdisjoint(_BUSY)


def _explain_halt(status: Status) -> str:
    """Return why a run of own loops that has begun makes no steps; "" if it does, or has ended."""
    if status.state != "running" or status.training is None or status.training.steps_per_second != 0:
        return ""
    states = {each.state for each in status.clients}
    if _is_hanging(status):
        return "no connected worker makes steps"
    if not status.round and not status.seconds:
        return ""
    if states.isdisjoint(_BUSY):
        return "no worker is connected"
    return "no round ends: the workers are too few, or they pause"


def run_table(status: Status) -> Table:
    """Build a table of a run's status, with one property per row."""
    table = Table(show_header=False, box=None, pad_edge=False)
    states = [client.state for client in status.clients]
    busy = sum(state in _BUSY for state in states)
    connected = busy + sum(state in _IDLE for state in states)
    table.add_row("run", _sanitize_text(f"{status.run}, {_STATES.get(status.state, status.state)}"))
    if status.error:
        table.add_row("reason", _sanitize_text(status.error))
    training = status.training
    if training is None:
        table.add_row("rounds", f"{status.round} of {status.rounds or '?'} done")
    else:
        last = "" if training.age is None else f", the last one {format_duration(training.age)} ago"
        total = str(training.steps or "?")
        if training.steps and training.steps != training.step:  # a forecast, since `split_work` skips steps
            total = f"about {total}"
        table.add_row("steps", f"{training.step} of {total} done, in {status.round} rounds{last}")
    if states and training is not None:
        table.add_row("workers", f"{busy} training, {len(states)} in total")
    elif states:
        table.add_row("clients", f"{busy} busy, {connected} connected, {len(states)} in total")
    if status.excluded:
        table.add_row("excluded", ", ".join(f"client {number}" for number in status.excluded))
    if training is None:
        table.add_row("accuracy", "-" if status.accuracy is None else f"{status.accuracy:.4f}")
    else:
        _, speed, waiting = training.format_columns()
        values = ", ".join(f"{name} {training.format_value(name)}" for name in training.values)
        table.add_row("logged", _sanitize_text(values or "nothing yet; a script logs by `quorate.log(loss=loss)`"))
        speed += " steps a second"
        if status.state in _ENDED and training.steps_per_second:
            speed += " on average"
        if training.waiting_share is not None:
            speed += f", {waiting} of the time waiting"
        table.add_row("speed", speed)
        if halt := _explain_halt(status):
            table.add_row("problem", halt)
    if states:
        exchanged = f", {size(status.bytes_from_peers)} between clients" if status.bytes_from_peers else ""
        since = " since the server's start" if training is not None and status.state not in _ENDED else ""
        table.add_row("traffic", f"{size(status.bytes_up)} up, {size(status.bytes_down)} down{exchanged}{since}")
    left = "" if status.state in _ENDED else f", {format_duration(status.eta)} left"
    if training is not None and status.eta is None:
        left = ""
    table.add_row("time", f"{format_duration(status.seconds)}{left}")
    return table


def clients_table(status: Status, limit: int = _CLIENTS) -> Table:
    """Build a table of the clients' states, busy clients first, then by the time of their last message."""
    table = Table(box=None, pad_edge=False)
    for name in ("client", "name", "state", "last message", "rounds", "up", "down", "violations", "valid"):
        table.add_column(name, justify="left" if name in ("name", "state") else "right")
    clients = sorted(
        status.clients, key=lambda client: (_state_sort_key(client.state), client.seen or 0.0, client.number)
    )
    for client in clients[:limit]:
        seen = "never" if client.seen is None else f"{format_duration(client.seen)} ago"
        row = (str(client.rounds), size(client.bytes_up), size(client.bytes_down), str(client.violations or ""))
        left = "" if client.days_left is None else "expired" if client.days_left <= 0 else f"{client.days_left:.0f} d"
        state = _LABELS.get(client.state, client.state)
        table.add_row(str(client.number), _sanitize_text(client.name), _sanitize_text(state), seen, *row, left)
    if len(clients) > limit:
        table.add_row("", f"and {len(clients) - limit} more")
    return table


def _sort_workers(clients: Iterable[ClientStatus]) -> list[ClientStatus]:
    """Return the workers of own loops: stalled ones first, then those that train."""
    return sorted(clients, key=lambda each: (each.state != "stalled", _state_sort_key(each.state), each.number))


def _label_worker(client: ClientStatus) -> str:
    return "training" if client.state in _BUSY else _LABELS.get(client.state, client.state)


def _build_workers_table(status: Status) -> Table:
    """Build a table of the workers that run their own loops."""
    table = Table(box=None, pad_edge=False)
    for name in ("worker", "state", "steps", "loss", "steps/s", "waiting", "age", "up", "down"):
        table.add_column(name, justify="left" if name in ("worker", "state") else "right", overflow="fold")
    for client in _sort_workers(status.clients)[:_CLIENTS]:
        training = client.training
        measured = ("-",) * 4 if training is None else (str(training.step), *training.format_columns())
        texts = map(_sanitize_text, (client.name, _label_worker(client)))
        age = format_duration(None if training is None else training.age)
        table.add_row(*texts, *measured, age, size(client.bytes_up), size(client.bytes_down))
    if len(status.clients) > _CLIENTS:
        table.add_row(f"and {len(status.clients) - _CLIENTS} more")
    return table


def _state_sort_key(state: str) -> int:
    """Return the position of a client state in the table: busy, idle, away, then all others."""
    return 0 if state in _BUSY else 1 if state in _IDLE else 2 if state == "away" else 3


def status_tables(status: Status) -> RenderableType:
    """Render the run table, the client table, and the problems that clients have reported."""
    failed = [client for client in status.clients if client.problem][:_CLIENTS]
    reasons = [_sanitize_text(f"client {client.number} `{client.name}`: {client.problem}") for client in failed]
    tables: list[RenderableType] = [run_table(status)]
    if status.clients:
        tables += ["", clients_table(status) if status.training is None else _build_workers_table(status)]
    return Group(*tables, *([Text(), *reasons] if reasons else []))


def watch(query: Callable[[], Status], console: Console, interval: float = 1.0) -> None:
    """Show the state of a run until it is finished or stopping.

    Args:
        query: function that returns the status; an error from it ends the display.
        interval: seconds between two queries.
    """
    with Live(console=console, auto_refresh=False) as live:
        while True:
            status = query()
            live.update(status_tables(status), refresh=True)
            if status.state != "running":
                return
            time.sleep(interval)


class Rounds:
    """A table of a run's last rounds; `update` is a `Progress`.

    Args:
        rounds: the total number of rounds of the run.
        cohort: the number of clients per round.
        now: a clock that returns seconds.
    """

    def __init__(self, rounds: int, cohort: int, now: Callable[[], float] = time.monotonic) -> None:
        """Create an empty live table of a run's last rounds, and record the start time."""
        self._rounds, self._cohort, self._now = rounds, cohort, now
        self._first: tuple[int, float] | None = None
        self._rows: deque[tuple[str, ...]] = deque(maxlen=_ROWS)
        self._since: tuple[str, ...] | None = None
        self._evaluation: Mapping[str, float] = {}
        self.began = now()

    def update(self, round: int, measures: Mapping[str, float]) -> None:
        """Add a completed round, counted from 1, to the table.

        Args:
            measures: the last evaluation, plus `sent` and `received`: the bytes from and to the clients.
        """
        moment = self._now()
        evaluation = {name: value for name, value in measures.items() if name not in _TRAFFIC}
        left = None
        if self._first is None:
            self._first = (round - 1, self.began) if round == 1 else (round, moment)
        first, since = self._first
        if round > first:
            left = (moment - since) / (round - first) * (self._rounds - round)
        row = (
            f"{round}/{self._rounds}",
            str(self._cohort),
            _format_metrics(evaluation) if evaluation != self._evaluation else "",
            *(size(measures[name]) if name in measures else "-" for name in _TRAFFIC),
            format_duration(left),
        )
        if evaluation == self._evaluation:
            self._since = row
        else:
            self._rows.append(row)
            self._since, self._evaluation = None, evaluation

    def __rich__(self) -> Table:
        """Return the table: a row for each evaluation, and one for the rounds since the last."""
        table = Table(box=None, pad_edge=False)
        for name in ("round", "cohort", "evaluation", "up", "down", "time left"):
            table.add_column(name, justify="left" if name == "evaluation" else "right")
        for row in [*self._rows, *([self._since] if self._since else [])]:
            table.add_row(*row)
        return table


@contextmanager
def rounds_table(
    rounds: int, cohort: int, console: Console, show: bool, write: Write = write_line
) -> Iterator[Progress]:
    """Draw a live table of a run's rounds; yields the recorder's callback.

    Args:
        write: function that receives a progress line each minute if `show` is false.
    """
    if not show:
        lines = ProgressLines(rounds, write=write)
        yield lambda round, measures: lines.update(
            round, {name: value for name, value in measures.items() if name not in _TRAFFIC}
        )
        return
    table = Rounds(rounds, cohort)
    with Live(table, console=console, transient=True, refresh_per_second=4):
        yield table.update
