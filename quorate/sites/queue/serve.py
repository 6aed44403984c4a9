"""The queue server: it starts a training run when enough clients take part, and the others have decided.

Neither a failing training run nor a damaged or unwritable file ends the running server: it logs the problem, reports it
at `/health`, and tries again.
"""

from __future__ import annotations

import asyncio
import errno
import sqlite3
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from quorate.core.errors import DataError, QuorateError, RecipeError, RunError, Stopped
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.listener import shared_port
from quorate.federated import NoClientsLeft
from quorate.network import background
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.changed_rows import record_changed_rows
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.operators import Ports, listening_log
from quorate.runs.federation.server import serve_with_control_port
from quorate.sites import protocol as attendance
from quorate.sites.queue import reasons
from quorate.sites.queue.board import Board, Tally
from quorate.sites.queue.deposits import keep_deposits
from quorate.sites.queue.entries import OVER, Queue, State, now
from quorate.sites.queue.offers import Offers, OpenTraining
from quorate.sites.queue.recipes import with_cohort

_LOOK = 0.5  # polling interval in seconds
_GATHERING = 5.0  # seconds for which a training that need not wait for all decisions still waits for automatic ones
_RETURNING = 40.0  # seconds after the start in which clients that were connected before are expected back
_GRACE = 3.0  # seconds for which a running training may lack clients before it is interrupted
_RESTART = 8.0  # seconds after such an interruption, in which the other clients end their processes
_DISK_PAUSE = 30.0  # seconds for which no training begins after the disk was full
_ATTEMPTS = 3  # attempts at a training run that ends with an error
_UNWRITTEN = 1000  # events that are kept while they can't be written
_DISK = "disk"
_RESUME = "`quorate resume` continues the run"


class _Outcome(NamedTuple):
    """The outcome of one attempt at a training run.

    Args:
        text: The line for the log.
    """

    state: State
    why: str
    text: str


def _failure_outcome(why: str) -> _Outcome:
    return _Outcome("failed", why, Problem(f"failed: {why}"))


def _interruption_outcome(why: str) -> _Outcome:
    """Return the outcome that puts an interrupted training run back into the waiting state."""
    return _Outcome("waiting", why, Problem(f"interrupted: {why}"))


@dataclass
class QueueServer:
    """Executes the training runs of a queue, one after another.

    Args:
        data: the folder of data sets on which models are evaluated; None: the server has none.
        log: is called with each event, as a line of text.
    """

    queue: Queue
    identity: ServerIdentity
    data: Path | None = None
    ports: Ports = field(default_factory=Ports)
    log: Log = log_to_stderr

    def __post_init__(self) -> None:
        """Create the board of connected clients, the training offers, and the buffer of unwritten events."""
        self.board = Board(lambda: self.identity.registry, self._log_event)
        self._offers = Offers(self.queue, self.board, self._log_event)
        self._unwritten = deque[tuple[str, str]](maxlen=_UNWRITTEN)
        self._writing = threading.Lock()  # the thread of a training's program logs, too
        self._expected, self._started, self._paused_until = set[str](), 0.0, 0.0

    async def serve(self) -> None:
        """Serve until cancelled.

        Raises:
            QuorateError: if the queue can't be read at the start, or the server can't listen.
        """
        address = self.ports.resolve_addresses(self.identity)[0]
        answer = keep_deposits(self.board.answer, self.identity.folder, self._print)
        always = attendance.handler(self.identity, answer, self._print)
        with self.queue.serving():
            self._recover()
            self._refresh()  # before clients connect: they end a training that is not offered
            async with shared_port(always, self.identity, FederationSettings(), address) as port:
                listening_log(self.identity, address, self._print)(port)
                self._started = time.monotonic()
                watching = background.start_task(self._watch(), "queue watcher", self._log_event)
                try:
                    while True:
                        await self._run(*await self._wait_for_next_training())
                finally:
                    watching.cancel()
                    self.board.end()

    def _recover(self) -> None:
        """Recover after a restart.

        The previous clients are expected back, and "running" entries that had no run yet are requeued.
        """
        self._expected = {each["name"] for each in self.queue.sites() if each["state"] == "connected"}
        for entry in self.queue.entries():
            if entry.state == "running" and not self.queue.has_begun(entry.name):
                self.queue.advance(entry, state="waiting")

    # The log

    def _log_event(self, text: str, training: str = "") -> None:
        """Log an event, and add it to the queue's events as soon as that is possible."""
        self._print(type(text)(f"{training}: {text}") if training else text)
        self._unwritten.append((text, training))
        self._write_events()

    def _print(self, text: str) -> None:
        """Pass the text to the log function, ignoring an `OSError` such as a full disk."""
        with suppress(OSError):  # the log may be on the full disk
            self.log(text)

    def _write_events(self) -> None:
        """Append the buffered events to the queue's event log, keeping those that can't be written yet."""
        with self._writing, background.suppress_and_report("writing events", self._print):
            while self._unwritten:
                self.queue.note(*self._unwritten[0])
                self._unwritten.popleft()

    # The queue's files

    async def _watch(self) -> None:
        """Poll the queue for changes, and store the state of the clients, until cancelled."""
        while True:
            with background.suppress_and_report("reading the queue", self._log_event):
                self._refresh()
                self._describe_waiting()
            with background.suppress_and_report("storing the state of the sites", self._log_event):
                self.board.note_departures(self._offers.running)
                if (sites := self.board.sites()) != self.queue.sites(warn=False):
                    self.queue.save_sites(sites)
            self._write_events()
            await asyncio.sleep(_LOOK)

    def _refresh(self) -> None:
        """Update the training offers from the queue's folder, for the current number of registered clients."""
        self._offers.refresh(len(self.identity.registry.clients))

    def _describe_waiting(self) -> None:
        """While a training runs, keep the reasons of the waiting ones up to date."""
        if not self._offers.running:
            return
        for name, training in self._offers.open.items():
            if name != self._offers.running:
                self._set_waiting_reason(
                    training, reasons.describe_left_out(self._tally(training), self._client_names())
                )

    def _set_waiting_reason(self, training: OpenTraining, why: str) -> bool:
        """Store why a training run is waiting, and return whether the reason has changed."""
        if why == training.entry.why:
            return False
        self.queue.advance(training.entry, why=why)
        training.entry.why = why
        return True

    def _store_outcome(self, training: OpenTraining, outcome: _Outcome) -> None:
        """Store and log the outcome of a training run."""
        facts = {"state": outcome.state, "why": outcome.why, "ended" if outcome.state in OVER else "submitted": now()}
        if outcome.state == "finished":  # also if it was cancelled in the last moment
            self.queue.update(training.entry.name, **facts)
        else:
            self.queue.advance(training.entry, **facts)
        training.entry.state = outcome.state
        self._log_event(outcome.text, training.entry.name)

    # Before a training

    async def _wait_for_next_training(self) -> tuple[OpenTraining, list[int]]:
        """Wait until a training run can start, mark it as running, and return it with the clients that take part."""
        while True:
            self.board.changed.clear()
            if time.monotonic() >= self._paused_until:
                background.clear(_DISK)
                with background.suppress_and_report("choosing the next training", self._log_event):
                    for training in list(self._offers.open.values()):
                        tally = self._tally(training)
                        if self._can_begin(training, tally) and self._begin(training, tally):
                            return training, tally.willing
            with suppress(TimeoutError):
                async with asyncio.timeout(_LOOK):
                    await self.board.changed.wait()

    def _tally(self, training: OpenTraining) -> Tally:
        """Group the clients by their decision; just after a restart, those expected to reconnect count as undecided."""
        tally, names = self.board.tally(training.offer.id, training.recipe.workers), self._client_names()
        if time.monotonic() - self._started >= _RETURNING:
            return tally
        back = [each for each in tally.absent if names[each] in self._expected]
        return replace(
            tally, undecided=tally.undecided + back, absent=[each for each in tally.absent if each not in back]
        )

    def _client_names(self) -> list[str]:
        return [each.name for each in self.identity.registry.clients]

    def _describe_too_few(self, training: OpenTraining, tally: Tally) -> str:
        """Describe how many clients take part in a training run, and why the others don't."""
        return reasons.describe_too_few(
            tally, training.needed, self._client_names(), self.queue.command("repeat", training.entry.name)
        )

    def _is_finished(self, training: OpenTraining) -> bool:
        """Return whether a training run already has its result, so that the server only has to inform the clients."""
        with suppress(QuorateError):  # it has not begun, or its start will say what is damaged
            return run_folder.is_over(self.queue.run(training.entry.name))
        return False

    def _can_begin(self, training: OpenTraining, tally: Tally) -> bool:
        """Return whether a training run can start now.

        If it can't, this stores the reason, or fails the run if too many clients have ended it.
        """
        entry, moment = training.entry, time.monotonic()
        if entry.state in OVER or moment < training.not_before:
            return False
        if self._is_finished(training):
            return len(tally.willing) + len(tally.ended) >= training.needed or moment - self._started >= _RETURNING
        if len(tally.willing) < training.needed:
            training.enough_since = None
            has_lost = tally.ended or (training._is_study and self.queue.has_begun(entry.name))
            if has_lost and tally.able < training.needed:
                self._store_outcome(training, _failure_outcome(self._describe_too_few(training, tally)))
            else:
                self._set_waiting_reason(training, self._describe_too_few(training, tally))
            return False
        training.enough_since = training.enough_since or moment
        is_held = training._is_study and tally.asking
        if entry.without_undecided or (self.queue.has_begun(entry.name) and not is_held):
            return not tally.undecided or moment - training.enough_since > _GATHERING
        if not (tally.asking or tally.undecided or _list_awaited(training, tally)):
            return True
        why = reasons.describe_undecided(tally, self._client_names(), self.queue.command("start", entry.name))
        self._set_waiting_reason(training, why)
        if why != training.logged and (tally.asking or moment - training.enough_since > _GATHERING):
            training.logged = why
            self._log_event(f"waits: {why}", entry.name)
        return False

    def _begin(self, training: OpenTraining, tally: Tally) -> bool:
        """Mark a training run as running; return False if it was cancelled or changed since the last poll."""
        entry, names = training.entry, self._client_names()
        without = "" if self._is_finished(training) else reasons.describe_left_out(tally, names)
        attempts = entry.attempts + 1
        if not self.queue.advance(entry, state="running", why="", attempts=attempts, started=entry.started or now()):
            return False
        training.entry = entry.model_copy(update={"state": "running", "why": "", "attempts": attempts})
        self._offers.running = entry.name
        self._offers.publish()
        self._log_event("begins" if attempts == 1 else "continues", entry.name)
        if without:
            self._log_event(f"without some clients: {without}", entry.name)
        return True

    # During a training

    async def _run(self, training: OpenTraining, members: list[int]) -> None:
        """Execute a training run until it ends, is cancelled, or lacks clients, and store the outcome."""
        cohort = min(int(training.recipe.program.keywords.get("cohort", len(members))), len(members))
        serving = asyncio.create_task(self._train(training, cohort))
        stopping = asyncio.create_task(self._until_stopped(training, members, cohort))
        try:
            await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
            outcome = (serving if serving.done() else stopping).result()
        finally:
            for task in (serving, stopping):
                task.cancel()
            await asyncio.gather(serving, stopping, return_exceptions=True)
        while self._offers.running:
            with background.suppress_and_report("storing the end of a training", self._log_event):
                self._store_outcome(training, outcome)
                self._offers.running = ""
            if self._offers.running:
                await asyncio.sleep(_LOOK)
        with background.suppress_and_report("reading the queue", self._log_event):
            self._refresh()
        self._offers.publish()

    async def _train(self, training: OpenTraining, cohort: int) -> _Outcome:
        """Run the federated server of a training run, and return its outcome."""
        name, recipe = training.entry.name, training.recipe
        where = self.queue.run(name)
        try:
            if self.queue.has_begun(name):
                recipe = run_folder.read_run_recipe(where)
            elif "cohort" in recipe.program.keywords:
                recipe = with_cohort(recipe, cohort)
            try:
                result = await serve_with_control_port(
                    recipe, self.identity, where, self.data, self.ports, log=lambda text: self._log_event(text, name)
                )
            finally:  # the model of an unfinished run can be exported, too
                with background.suppress_and_report("noting the changed rows", self._log_event):
                    warning = record_changed_rows(where, recipe)
                    if warning:
                        self._log_event(warning, name)
        except Stopped as error:
            return _Outcome("cancelled", error.problem, Problem(error.problem))
        except NoClientsLeft as error:
            if not recipe.plan(recipe.workers).trains:  # all sums of a study have the same sites
                training.needed = max(training.needed, int(recipe.program.keywords.get("cohort") or 0))
            return _interruption_outcome(_describe_error(error))
        except (Exception, SystemExit) as error:  # a recipe can name code
            if training._is_study and isinstance(error, RunError):
                # The cause may be a site's hold, which `_until_stopped` is about to hear of.
                await asyncio.sleep(_GRACE)
            return self._outcome_after_error(training, error)
        accuracy = result.get("accuracy")
        return _Outcome("finished", "", "finished" + ("" if accuracy is None else f": test accuracy {accuracy:.4f}"))

    def _outcome_after_error(self, training: OpenTraining, error: BaseException) -> _Outcome:
        """Decide whether a training run that raised an error is retried or has failed, and return that outcome."""
        if training._is_study and isinstance(error, RunError) and type(error.__cause__) in (DataError, RecipeError):
            error = error.__cause__ or error  # the study's own refusal, which another attempt would repeat
        why = _describe_error(error)
        if _is_disk_full(error):
            self._paused_until = time.monotonic() + _DISK_PAUSE
            background.report(
                _DISK, f"the disk is full; the queue tries again in {_DISK_PAUSE:g} seconds", self._log_event
            )
            return _interruption_outcome(why)
        training.failures += 1
        may_pass = isinstance(error, RunError | OSError | sqlite3.OperationalError)
        if may_pass and training.failures < _ATTEMPTS:
            return _Outcome("waiting", why, Problem(f"restarts: {why}"))
        repeat = self.queue.command("repeat", training.entry.name)
        return _failure_outcome(_describe_error(error, f"`{repeat}` runs it again"))

    async def _until_stopped(self, training: OpenTraining, members: list[int], cohort: int) -> _Outcome:
        """Wait until a training run is cancelled or can't continue with the remaining clients, and return the outcome.

        Args:
            members: The clients that took part at the start.
            cohort: The number of clients that have to agree on their columns.
        """
        name, complete = training.entry.name, time.monotonic()
        while name in self._offers.open:
            with background.suppress_and_report("following the sites of a training", self._log_event):
                tally = self._tally(training)
                if training._is_study and self.queue.has_begun(name):
                    training.needed = max(training.needed, cohort)
                present = len(tally.willing) + len(set(tally.undecided).intersection(members))
                has_lost, is_short = bool(tally.refusing or tally.ended), present < training.needed
                is_held = not set(tally.asking).isdisjoint(members) and (is_short or training._is_study)
                if is_held and not self._is_finished(training):  # a person may take days, in which other runs can go on
                    training.not_before = time.monotonic() + _RESTART
                    return _interruption_outcome(self._describe_too_few(training, tally))
                # Before the run begins, its server waits for the whole cohort without a time limit.
                is_stuck = (has_lost and is_short) or (present < cohort and not self.queue.has_begun(name))
                if not is_stuck or self._is_finished(training):
                    complete = time.monotonic()
                    self._set_waiting_reason(
                        training, self._describe_too_few(training, tally) if is_short and not is_stuck else ""
                    )
                elif time.monotonic() - complete >= _GRACE:  # in which the other clients give their reasons
                    if has_lost and tally.able < training.needed:
                        return _failure_outcome(self._describe_too_few(training, tally))
                    training.not_before = time.monotonic() + _RESTART
                    again = "" if is_short else "it begins again, as a client has left before the first round: "
                    return _interruption_outcome(again + self._describe_too_few(training, tally))
            await asyncio.sleep(_LOOK)
        return _Outcome("cancelled", "", "cancelled")


def _list_awaited(training: OpenTraining, tally: Tally) -> list[int]:
    """Return the absent clients without which a run does not begin.

    A site can't join a study later, and the difference to a repetition with it would be that site's own sums.
    """
    if not training._is_study:
        return []
    return tally._just_left if training._has_cohort else tally.absent


def _describe_error(error: BaseException, instead_of_resuming: str = "the queue continues the run") -> str:
    """Describe the error of a training run, with its remedy."""
    if isinstance(error, QuorateError) and error.hint:
        return f"{error.problem} (hint: {error.hint.replace(_RESUME, instead_of_resuming)})"
    return background.describe(error)


def _is_disk_full(error: BaseException | None) -> bool:
    """Return whether an error, or its cause, is a lack of space."""
    if error is None:
        return False
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL or _is_disk_full(error.__cause__)


def serve(
    folder: Path, identity: ServerIdentity, data: Path | None, ports: Ports | None = None, log: Log = log_to_stderr
) -> None:
    """Serve a queue until the process receives a termination signal.

    Args:
        folder: the queue's folder; it is created if it is missing.
        data: the folder of data sets on which models are evaluated; None: the server has none.
    """
    run_until_signal(QueueServer(Queue(folder), identity, data, ports or Ports(), log).serve())
