"""The server of a queue: it begins a training as soon as enough clients are there that take part in it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError, RunError, Stopped
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.listener import shared_port
from quorate.federated import NoClientsLeft
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.runs import run_folder
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.operators import Ports, listening_log
from quorate.runs.federation.server import operated_server
from quorate.runs.recipe.recipe import Recipe
from quorate.sites import protocol as attendance
from quorate.sites.protocol import Offer
from quorate.sites.queue.board import Board, Tally
from quorate.sites.queue.entries import Entry, Queue, now
from quorate.sites.queue.recipes import id_of, least, resolved, with_cohort

_LOOK = 0.5  # seconds between two looks at the queue
_GATHERING = 5.0  # seconds for which a training waits for clients that have not decided, once enough take part
_ATTEMPTS = 3  # of a training that ends without a further round
_SHOWN = 3  # clients in a line


@dataclass
class _Open:
    """A training that waits or runs.

    Args:
        offer: what clients are told of it.
        needed: how many clients have to take part.
        enough_since: when enough clients took part; None: they don't.
    """

    entry: Entry
    recipe: Recipe
    offer: Offer
    needed: int
    enough_since: float | None = None


@dataclass
class QueueServer:
    """Runs the trainings of a queue.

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
        self.board = Board(lambda: self.identity.registry, self._note)
        self._open = dict[str, _Open]()  # by name
        self._running = ""

    def _note(self, text: str, training: str = "") -> None:
        self.queue.note(text, training)
        self.log(type(text)(f"{training}: {text}") if training else text)

    async def serve(self) -> None:
        """Serve until cancelled."""
        address = self.ports.of(self.identity)[0]
        always = attendance.handler(self.identity, self.board.answer)
        with self.queue.serving():
            async with shared_port(always, self.identity, FederationSettings(), address) as port:
                listening_log(self.identity, address, self.log)(port)
                watching = asyncio.create_task(self._watch())
                try:
                    while True:
                        await self._run(await self._next())
                finally:
                    watching.cancel()
                    self.board.end()

    async def _watch(self) -> None:
        """Follow changes of the queue, and store the state of the clients."""
        last: list[dict[str, Any]] = []
        while True:
            self._refresh()
            self.board.note_departures(self._running)
            if (sites := self.board.sites()) != last:
                self.queue.save_sites(last := sites)
            await asyncio.sleep(_LOOK)

    def _refresh(self) -> None:
        """Offer the trainings that wait or run."""
        found = dict[str, _Open]()
        for entry in self.queue.refresh():
            if entry.state not in ("waiting", "running") or len(found) == attendance.MOST_OFFERED:
                continue
            try:
                found[entry.name] = self._opened(entry)
            except (QuorateError, OSError) as error:
                problem = error.problem if isinstance(error, QuorateError) else f"`{error.filename}`: {error.strerror}"
                self._note(Problem(f"its recipe can't be used: {problem}"), entry.name)
                self.queue.update(entry.name, state="failed", why=problem, ended=now())
        self._open = found
        self.board.offer({each.offer.id: each.offer for each in found.values()})

    def _opened(self, entry: Entry) -> _Open:
        clients = len(self.identity.registry.clients)
        known = self._open.get(entry.name)
        running = entry.name == self._running
        if known is not None and (running or (known.entry.digest, known.recipe.workers) == (entry.digest, clients)):
            return replace(known, entry=entry, offer=known.offer.model_copy(update={"running": running}))
        stored = self.queue.run(entry.name)
        recipe = (
            run_folder.recipe_of(stored)
            if (stored / "run.json").exists()
            else resolved(self.queue.folder / entry.recipe, entry.name, clients)
        )
        id = id_of(entry.name, entry.digest, recipe.workers)
        offer = Offer(id=id, name=entry.name, running=running, recipe=recipe.to_toml())
        return _Open(entry, recipe, offer, least(self.queue.folder / entry.recipe, recipe))

    async def _next(self) -> _Open:
        """Wait until a training can begin, and return it."""
        while True:
            for training in self._open.values():
                if self._can_begin(training):
                    return training
            self.board.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_LOOK):
                    await self.board.changed.wait()

    def _can_begin(self, training: _Open) -> bool:
        """Return whether enough clients take part, and the others have had time to decide; else note why not."""
        tally, moment = self.board.tally(training.offer.id), asyncio.get_running_loop().time()
        if len(tally.willing) < training.needed:
            training.enough_since = None
            why = _missing(tally, training.needed, self.identity)
            if why != training.entry.why:
                training.entry.why = why
                self.queue.update(training.entry.name, why=why)
            return False
        training.enough_since = training.enough_since or moment
        return not tally.undecided or moment - training.enough_since > _GATHERING

    async def _run(self, training: _Open) -> None:
        """Run a training to its end, or until it is cancelled or interrupted."""
        entry, where = training.entry, self.queue.run(training.entry.name)
        recipe = training.recipe
        if not (where / "run.json").exists():
            willing = len(self.board.tally(training.offer.id).willing)
            recipe = with_cohort(recipe, min(int(recipe.program.keywords.get("cohort", willing)), willing))
        self._running = entry.name
        attempts = entry.attempts + 1
        self.queue.update(entry.name, state="running", why="", attempts=attempts, started=entry.started or now())
        self._refresh()
        self._note("begins" if attempts == 1 else "goes on", entry.name)
        serving = asyncio.create_task(
            operated_server(recipe, self.identity, where, self.data, self.ports, log=self._logger(entry.name))
        )
        stopping = asyncio.create_task(self._until_stopped(training))
        try:
            await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
            if serving.done():
                self._ended(entry.name, serving, attempts)
            elif why := stopping.result():
                self.queue.update(entry.name, state="failed", why=why, ended=now())
                self._note(Problem(f"failed: {why}"), entry.name)
            else:
                self._note("cancelled", entry.name)
            self.board.over[training.offer.id] = self.queue.find(entry.name).why
        finally:
            for task in (serving, stopping):
                task.cancel()
            await asyncio.gather(serving, stopping, return_exceptions=True)
            self._running = ""
            self._refresh()

    def _ended(self, name: str, serving: asyncio.Task[dict[str, Any]], attempts: int) -> None:
        """Store how a training has ended."""
        try:
            result = serving.result()
        except Stopped as error:
            self.queue.update(name, state="cancelled", why=error.problem, ended=now())
            self._note(Problem(error.problem), name)
        except NoClientsLeft as error:
            self.queue.update(name, state="waiting", why=error.problem, submitted=now())
            self._note(Problem(f"interrupted: {error.problem}"), name)
        except QuorateError as error:
            again = isinstance(error, RunError) and attempts < _ATTEMPTS
            state = {"state": "waiting"} if again else {"state": "failed", "ended": now()}
            self.queue.update(name, why=error.problem, **state)
            self._note(Problem(f"{'begins again' if again else 'failed'}: {error.problem}"), name)
        else:
            self.queue.update(name, state="finished", why="", ended=now())
            accuracy = result.get("accuracy")
            self._note("finished" + ("" if accuracy is None else f": test accuracy {accuracy:.4f}"), name)

    def _logger(self, name: str) -> Callable[[str], None]:
        return lambda text: self._note(text, name)

    async def _until_stopped(self, training: _Open) -> str:
        """Wait until a training is cancelled, or too few clients are left; return why, "" if it is cancelled."""
        while self._open.get(training.entry.name) is not None:
            tally = self.board.tally(training.offer.id)
            if tally.refusing and tally.able < training.needed:
                return _missing(tally, training.needed, self.identity)
            await asyncio.sleep(_LOOK)
        return ""


def _missing(tally: Tally, needed: int, identity: ServerIdentity) -> str:
    """Return for whom a training waits, and why."""
    clients = identity.registry.clients
    parts = [f"{len(tally.willing)} of at least {needed} clients take part"]
    for what, numbers in (("away", tally.absent), ("a person has to decide at", tally.asking)):
        if numbers:
            more = f" and {len(numbers) - _SHOWN} others" if len(numbers) > _SHOWN else ""
            parts.append(f"{what}: {', '.join(f'`{clients[each].name}`' for each in numbers[:_SHOWN])}{more}")
    parts += [f"refused by {why}" for why in list(tally.refusing.values())[:_SHOWN]]
    return "; ".join(parts)[:2000]


def serve(
    folder: Path, identity: ServerIdentity, data: Path | None, ports: Ports | None = None, log: Log = log_to_stderr
) -> None:
    """Serve a queue until a signal.

    Args:
        folder: of the queue; it is created if it is missing.
        data: the folder of data sets on which models are evaluated; None: the server has none.
    """
    run_until_signal(QueueServer(Queue(folder), identity, data, ports or Ports(), log).serve())
