"""The durable state of a federation's server, in the run folder: a crash at any point loses no round.

Metadata is in SQLite, and large tensors are in files that the database refers to. A file is on disk before a
transaction refers to it, and is deleted after another transaction has dropped the reference.

A round ends in two steps. `prepare` writes the result to disk before any of it is recorded or sent, so that a restarted
server never computes a second result with different noise. `commit` follows once the round is recorded; it is written
in the background, and everything that is stored later, such as a request, waits for it.

A client's data are stored under its registration (`quorate.network.identity.client_registry`), so that the next client
with the same number does not inherit them.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from secrets import token_hex
from typing import Any

import torch
from pydantic import TypeAdapter
from torch import Tensor

from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import RunError
from quorate.core.files import sync_folder
from quorate.core.messages import Message
from quorate.core.trees import Tree
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.network.frames import MalformedMessage, Spec
from quorate.network.identity.client_registry import number_and_predecessors, registration
from quorate.network.serialization import (
    WRITE_BACK_BYTES,
    byte_ranges,
    deserialize,
    load_tree,
    map_tensor,
    save_tree,
    start_write_back,
    sync_file,
)

_SCHEMA = """
CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS asked (
    client INTEGER, round INTEGER, kind TEXT, id TEXT NOT NULL, state TEXT NOT NULL, PRIMARY KEY (client, round, kind));
CREATE TABLE IF NOT EXISTS replies (
    client INTEGER, round INTEGER, kind TEXT, id TEXT NOT NULL, numbers TEXT NOT NULL, specs TEXT NOT NULL,
    PRIMARY KEY (client, round, kind));
CREATE TABLE IF NOT EXISTS last (client INTEGER PRIMARY KEY, id TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS told (client INTEGER PRIMARY KEY);
CREATE TABLE IF NOT EXISTS shut_out (client INTEGER PRIMARY KEY, why TEXT NOT NULL);
"""
"""`asked`: requests and their state; `last`: the last accepted reply of each client; `told`: clients that know of the
run's end; `shut_out`: excluded clients. Each `client` is a registration."""
_DELETE_EARLIER = """
DELETE FROM asked WHERE state != 'open' AND round < (
    SELECT max(round) FROM asked AS later WHERE later.client = asked.client AND later.state IN ('accepted', 'refused'));
"""
"""SQL that deletes each client's closed requests from rounds before its last reply.

There may be more rounds than commits, and a client is never sent a request for a round before that of its last reply.
"""
_SPECS = TypeAdapter(tuple[Spec, ...])
_BACKUP = "restore another backup; stop the server before you copy its folder, so that all files are consistent"
_SMALL = 1 << 16  # bytes that are written faster than they are passed to a thread


@dataclass(frozen=True)
class StoredReply:
    """A received reply, whose tensors are in a file that is memory-mapped at each access.

    Args:
        predecessors: how many clients had the client's number before.
    """

    client: int
    round: int
    kind: str
    id: str
    numbers: Mapping[str, float]
    specs: tuple[Spec, ...]
    path: Path
    predecessors: int = 0

    @property
    def registration(self) -> int:
        """The registration of the client that has sent the reply."""
        return registration(self.client, self.predecessors)

    def message(self, name: str) -> Message:
        """Return the named tuple of tensors, memory-mapped from the reply's file."""
        return deserialize(self.specs, map_tensor(self.path, byte_ranges(self.specs)[1]))[name]

    def read_piece(self, name: str, start: int, out: Tensor) -> Tensor:
        """Read elements of a message's first tensor, starting at index `start`, into `out` (n,), and return `out`.

        Unlike memory-mapped pages, data read this way do not accumulate in the memory of the process.

        Raises:
            RunError: if the file is too short.
        """
        with self.path.open("rb") as file:
            file.seek(self._offsets[name] + start * out.element_size())
            if file.readinto(out.view(torch.uint8).numpy().data) != out.nbytes:
                raise RunError(f"`{self.path}` is damaged: it is shorter than its reply", _BACKUP)
        return out

    @cached_property
    def _offsets(self) -> dict[str, int]:
        """Where each message begins in the file."""
        return {spec.name: row[0][0] for spec, row in zip(self.specs, byte_ranges(self.specs)[0], strict=True) if row}

    @property
    def bytes(self) -> int:
        """The bytes of its tensors, as sent."""
        return sum(count for row in byte_ranges(self.specs)[0] for _, count in row)


def stored_reply(registration: int, header: ReplyHeader, path: Path) -> StoredReply:
    """Return a client's reply whose tensors are in a file."""
    client, predecessors = number_and_predecessors(registration)
    numbers = dict(header.numbers)
    return StoredReply(client, header.round, header.what, header.id, numbers, header.tensors, path, predecessors)


def move_into_place(part: Path, path: Path) -> None:
    """Durably rename a fully received reply file to its final path."""
    sync_file(part)
    part.replace(path)
    sync_folder(path.parent)


class PartialReply:
    """A reply that is being received: its bytes are hashed and written in a thread while the next ones arrive.

    Args:
        header: the reply's header, already validated.
        part: the partial file; its existing bytes are kept up to the header's `start`.

    Raises:
        MalformedMessage: if the header's `start` is beyond the last byte received.
    """

    def __init__(self, header: ReplyHeader, part: Path, now: float) -> None:
        """Open the partial file to resume the upload at `header.start`, and hash the bytes already stored."""
        self.header, self.part, self.last_progress = header, part, now
        stored = part.stat().st_size if part.exists() else 0
        if header.start > min(stored, header.bytes):
            raise MalformedMessage(
                f"a reply that resumes at byte {header.start}, though only {stored} bytes are stored"
            )
        self._file = part.open("ab")
        self._file.truncate(header.start)
        self._digest = hashlib.sha256()
        with part.open("rb") as file:
            while block := file.read(1 << 20):
                self._digest.update(block)
        self.received, self._in_cache = header.start, 0
        self._lock = threading.Lock()
        self._writing: asyncio.Future[None] | None = None

    @property
    def complete(self) -> bool:
        """Whether all declared bytes have arrived."""
        return self.received == self.header.bytes

    async def write(self, offset: int, content: memoryview, now: float) -> None:
        """Append a piece of the reply to the file, once the previous write has finished.

        Raises:
            MalformedMessage: if they do not follow the last ones, or exceed the declared length.
        """
        if offset != self.received or not content:
            raise MalformedMessage(
                f"{len(content)} bytes of a reply from byte {offset} on, though byte {self.received} is next"
            )
        if self.received + len(content) > self.header.bytes:
            raise MalformedMessage(f"more than the declared {self.header.bytes} bytes of a reply")
        self.received, self.last_progress = self.received + len(content), now
        await self._await_pending_write()
        if len(content) < _SMALL:
            self._append(content)
        else:
            self._writing = asyncio.get_running_loop().run_in_executor(None, self._append, content)

    async def _await_pending_write(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing

    def _append(self, content: memoryview) -> None:
        """Hash and write received bytes unless the file is closed, periodically starting write-back to disk."""
        with self._lock:
            if not self._file.closed:
                self._digest.update(content)
                self._in_cache += self._file.write(content)
                if self._in_cache >= WRITE_BACK_BYTES:
                    start_write_back(self._file)
                    self._in_cache = 0

    async def finish(self, path: Path) -> None:
        """Verify the bytes, and move the file to `path`, durably.

        Raises:
            MalformedMessage: if they do not match the declared SHA-256; they are discarded.
        """
        try:
            await self._await_pending_write()
        finally:
            self.close()
        if self._digest.hexdigest() != self.header.sha256:
            self.discard()
            raise MalformedMessage("a reply that does not match its SHA-256")
        await asyncio.to_thread(move_into_place, self.part, path)

    def close(self) -> None:
        """Stop receiving; the client can resume after the bytes that are stored."""
        with self._lock:
            self._file.close()

    def discard(self) -> None:
        """Stop receiving, and delete the bytes."""
        self.close()
        self.part.unlink(missing_ok=True)


@dataclass(frozen=True)
class OpenRequest:
    """A request without a reply, as it is found after a crash."""

    client: int
    round: int
    kind: str
    id: str


@dataclass(frozen=True)
class ServerCheckpoint:
    """The server's state at its last commit.

    Args:
        round: rounds done.
        state: the program's state.
        facts: the engine's metadata, as JSON values.
    """

    round: int
    state: Tree
    facts: Mapping[str, Any]

    def to_run_checkpoint(self) -> Checkpoint:
        """Convert this commit into the `Checkpoint` from which a run's records are resumed."""
        return Checkpoint(self.round, self.state, {0: {}}, [self.facts])


@dataclass(frozen=True)
class PreparedCommit:
    """The result of a round that was written to disk, but not committed because of a crash.

    Args:
        round: number of completed rounds, including this one.
        state: the program's state.
        used: the replies that the result includes.
        records: data to record for the round, as JSON values.
    """

    round: int
    state: Tree
    used: Sequence[StoredReply]
    records: Mapping[str, Any]


class BackgroundWriter:
    """A thread that writes to the disk, in the order of the calls; these must come from one thread at a time.

    After a failure, nothing more is written, and every call raises its error.
    """

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1, "writer")
        self._last: Future[None] | None = None
        self._error: BaseException | None = None

    def submit(self, write: Callable[[], None]) -> None:
        """Queue a write function for the background thread."""
        if self._error is not None:
            raise self._error
        self._last = self._pool.submit(self._run_write, write)

    def write(self, write: Callable[[], None]) -> None:
        """Run a write function synchronously if no write is pending; otherwise queue it for the background thread."""
        if self._last is not None and not self._last.done():
            self.submit(write)
        else:
            self.flush()
            write()

    def flush(self) -> None:
        """Wait for all pending writes, and raise the error of any that failed."""
        if self._last is not None:
            self._last.result()
            self._last = None
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Finish the pending writes, and stop the thread."""
        try:
            self.flush()
        finally:
            self._pool.shutdown()

    def _run_write(self, write: Callable[[], None]) -> None:
        """Run a write function unless an earlier one has failed, and remember its error."""
        try:
            if self._error is None:
                write()
        except BaseException as error:
            self._error = error


def newest_commit(folder: Path) -> Checkpoint | None:
    """Return the last commit of a server's store, which may be in use; None if there is none."""
    path, fields = folder / "server.sqlite", None
    while path.exists():
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True)) as database:
            row = database.execute("SELECT value FROM facts WHERE name = 'commit'").fetchone()
        if row is None or row == fields:
            break
        fields = row
        commit = json.loads(row[0])
        with suppress(RunError):  # the next commit has replaced it meanwhile
            return ServerCheckpoint(
                commit["round"], load_tree(folder / commit["state"]), commit["facts"]
            ).to_run_checkpoint()
    return None


class ServerStore:
    """The durable state of a server; all methods but `reply_path` are for one thread at a time.

    Args:
        folder: the store's folder, created if it is missing.
        registrations: each client's registration, by number; it defaults to the client's number.

    Raises:
        RunError: if it is damaged.
    """

    def __init__(self, folder: Path, registrations: Iterable[int] = ()) -> None:
        """Open or create the server's SQLite database and replies folder, and read the stored run state."""
        self._folder, self._replies = folder, folder / "replies"
        self._registrations = dict(enumerate(registrations))
        self._replies.mkdir(parents=True, exist_ok=True)
        database: sqlite3.Connection | None = None
        try:
            database = sqlite3.connect(folder / "server.sqlite", check_same_thread=False, isolation_level=None)
            self._db = database
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute("PRAGMA synchronous = FULL")
            self._db.executescript(_SCHEMA)
            with self._db:
                self._db.execute("INSERT OR IGNORE INTO facts VALUES ('run', ?)", (token_hex(16),))
            self.run = str(self._read_fact("run"))
        except sqlite3.DatabaseError as error:
            if database is not None:
                database.close()
            if isinstance(error, sqlite3.OperationalError):  # e.g. on a network file system without locks
                raise RunError(
                    f"`{folder / 'server.sqlite'}` can't be used: {error}", "put the run's folder on a local disk"
                ) from error
            raise RunError(f"`{folder / 'server.sqlite'}` is damaged: {error}", _BACKUP) from error
        sync_folder(folder)
        sync_folder(folder.parent)
        self._writer = BackgroundWriter()
        self._state = self._state_file()
        self._prepared = self._read_prepared()
        self._replied = {
            (int(client), int(round), str(kind))
            for client, round, kind in self._db.execute(
                "SELECT client, round, kind FROM asked WHERE state IN ('accepted', 'refused')"
            )
        }
        self._delete_orphans()

    def flush(self) -> None:
        """Wait until everything that is recorded and committed is on the disk.

        Raises:
            OSError: if it can't be written.
        """
        self._writer.flush()

    def close(self) -> None:
        """Flush, and close the database."""
        try:
            self._writer.close()
        finally:
            self._db.close()

    def _flush_and_get_db(self) -> sqlite3.Connection:
        """Wait for the pending background writes, then return the SQLite connection."""
        self.flush()
        return self._db

    def registration(self, client: int) -> int:
        """Return the registration of the client that currently has this number."""
        return self._registrations.get(client, client)

    def register(self, client: int, registration: int) -> None:
        """Assign a client number to a new registration; may be called from any thread."""
        self._registrations[client] = registration

    def _key_by_client_number[T](self, rows: Iterable[tuple[int, T]]) -> dict[int, T]:
        """Re-key (registration, value) rows by client number, dropping clients whose number has been reassigned."""
        found = dict[int, T]()
        for key, value in rows:
            client, _ = number_and_predecessors(key)
            if self.registration(client) == key:
                found[client] = value
        return found

    def _read_fact(self, name: str) -> str | None:
        """Return a value from the `facts` table by name, or None."""
        row = self._db.execute("SELECT value FROM facts WHERE name = ?", (name,)).fetchone()
        return None if row is None else str(row[0])

    def note(self, name: str, text: str) -> None:
        """Store a named text for the program; it is on disk when this returns."""
        self._flush_and_get_db().execute("REPLACE INTO facts VALUES (?, ?)", (f"note {name}", text))

    def noted(self, name: str) -> str | None:
        """Return the text that `note` stored under a name; None if there is none."""
        self.flush()
        return self._read_fact(f"note {name}")

    def erase_notes(self, prefix: str) -> None:
        """Delete the texts whose names begin with a prefix, and overwrite their bytes in the database's files."""
        database, pattern = self._flush_and_get_db(), f"note {prefix}*"
        if database.execute("DELETE FROM facts WHERE name GLOB ?", (pattern,)).rowcount:
            database.execute("VACUUM")
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def forget(self, round: int) -> None:
        """Delete the requests and accepted replies of a round that is being restarted."""
        paths = [reply.path for reply in self.accepted() if reply.round == round]
        self._replied = {key for key in self._replied if key[1] != round}
        self._db.execute("BEGIN")
        with self._db:
            self._db.execute("DELETE FROM replies WHERE round = ?", (round,))
            self._db.execute("DELETE FROM asked WHERE round = ?", (round,))
        for path in paths:
            path.unlink(missing_ok=True)

    def _delete_orphans(self) -> None:
        """Delete reply and state files that a crash has left behind, and that the database does not refer to."""
        named = {self._path(client, id).name for client, id in self._db.execute("SELECT client, id FROM replies")}
        for request in self.open_requests():
            path = self.reply_path(request.client, request.id)
            named |= {path.name, f"{path.name}.part"}
        for path in self._replies.iterdir():
            if path.name not in named:
                path.unlink()
        for path in self._folder.glob("state-*"):
            if path.name not in (self._state, self._prepared.get("state")):
                path.unlink()

    def _read_prepared(self) -> dict[str, Any]:
        """Return the fields of a prepared commit; {} if there is none, or a server of 0.3 has continued without it."""
        fields: dict[str, Any] = json.loads(self._read_fact("prepared") or "{}")
        return fields if fields and (self._folder / fields["state"]).exists() else {}

    def _state_file(self) -> str | None:
        """Return the file name of the last commit's state; None if there is no commit."""
        commit = self._read_fact("commit")
        return None if commit is None else str(json.loads(commit)["state"])

    def reply_path(self, client: int, id: str) -> Path:
        """Return the file for a reply's tensors; while they are being received, ".part" is appended to its name."""
        return self._path(self.registration(client), id)

    def _path(self, registration: int, id: str) -> Path:
        """Return the path of a reply's file, given its client's registration number and the reply's id."""
        return self._replies / f"{registration}-{id}"

    def checkpoint(self) -> ServerCheckpoint | None:
        """Return the last commit; None if there is none.

        Raises:
            RunError: if its file is damaged.
        """
        self.flush()
        commit = self._read_fact("commit")
        if commit is None:
            return None
        fields = json.loads(commit)
        return ServerCheckpoint(fields["round"], self._load_state(fields["state"]), fields["facts"])

    def _load_state(self, name: str) -> Tree:
        """Load a state tree from the named file; on failure, raise an error with a hint about backups."""
        try:
            return load_tree(self._folder / name)
        except RunError as error:
            raise RunError(error.problem, _BACKUP) from error

    def last_accepted(self) -> dict[int, str]:
        """Return, for each client, the id of its last request whose reply was accepted."""
        return self._key_by_client_number(self._flush_and_get_db().execute("SELECT client, id FROM last"))

    def mark_last(self, reply: StoredReply) -> None:
        """Record a reply as its client's latest, without storing it.

        This ensures that the client is notified when the run ends.
        """
        self._flush_and_get_db().execute("REPLACE INTO last VALUES (?, ?)", (reply.registration, reply.id))

    def informed_clients(self) -> set[int]:
        """Return the clients that know of the run's end."""
        return set(self._key_by_client_number(self._flush_and_get_db().execute("SELECT client, NULL FROM told")))

    def mark_informed(self, clients: Iterable[int]) -> None:
        """Record that clients know of the run's end."""
        self._flush_and_get_db().execute("BEGIN")
        with self._db:
            self._db.executemany("REPLACE INTO told VALUES (?)", [(self.registration(client),) for client in clients])

    def excluded_clients(self) -> dict[int, str]:
        """Return the clients that are excluded from the run, with the reason."""
        return self._key_by_client_number(self.exclusions().items())

    def exclusions(self) -> dict[int, str]:
        """Return the registrations that are excluded from the run, with the reason."""
        return {int(client): str(why) for client, why in self._flush_and_get_db().execute("SELECT * FROM shut_out")}

    def exclude(self, registration: int, why: str) -> None:
        """Exclude a client from the run, and refuse its open request; this is on the disk when the call returns."""
        self._flush_and_get_db().execute("BEGIN")
        with self._db:
            self._db.execute("REPLACE INTO shut_out VALUES (?, ?)", (registration, why))
            self._db.execute("UPDATE asked SET state = 'refused' WHERE client = ? AND state = 'open'", (registration,))

    @contextmanager
    def _without_sync(self) -> Iterator[None]:
        """Write one transaction without waiting for the disk; the next transaction that waits includes it.

        It survives a crash of the process. If the machine loses power before it is on the disk, clients are sent their
        requests again.
        """
        self._db.execute("PRAGMA synchronous = NORMAL")
        try:
            self._db.execute("BEGIN")
            with self._db:
                yield
        finally:
            self._db.execute("PRAGMA synchronous = FULL")

    def open_requests(self) -> list[OpenRequest]:
        """Return the requests without a reply, at most one of each client."""
        query = "SELECT client, round, kind, id FROM asked WHERE state = 'open' ORDER BY client, round"
        rows = self._key_by_client_number(
            (client, request) for client, *request in self._flush_and_get_db().execute(query)
        )
        return [OpenRequest(client, *request) for client, request in rows.items()]

    def requested_clients(self, round: int) -> list[int]:
        """Return the clients that were sent a request to train in a round, whatever its state."""
        rows = self._flush_and_get_db().execute("SELECT client FROM asked WHERE round = ? AND kind = 'train'", (round,))
        return sorted({number_and_predecessors(registration)[0] for (registration,) in rows})

    def add_requests(self, clients: Sequence[int], round: int, kind: str, id: str) -> list[int]:
        """Record a request for each of `clients` that has not already replied to it, and return those clients.

        When this returns, everything that was stored before is written, so that the request may be sent.
        """
        new = [client for client in clients if (self.registration(client), round, kind) not in self._replied]
        registrations = [self.registration(client) for client in new]
        self.flush()
        with self._without_sync():
            for client in registrations:
                self._db.execute("UPDATE asked SET state = 'over' WHERE client = ? AND state = 'open'", (client,))
                self._db.execute("REPLACE INTO asked VALUES (?, ?, ?, ?, 'open')", (client, round, kind, id))
        return new

    def close_requests(self, clients: Iterable[int], round: int, kind: str | None, state: str) -> None:
        """Mark the clients' unanswered requests of a round as closed.

        Args:
            kind: kind of the requests to close; None for any kind.
            state: "gone" if the client has failed, "over" if the server does not need the reply any more.
        """
        self._close_requests([self.registration(client) for client in clients], round, kind, state)

    def _close_requests(self, registrations: Iterable[int], round: int, kind: str | None, state: str) -> None:
        """Set the clients' open or gone requests of a round to `state` in the background; None is any kind."""
        rows = [(state, registration, round, kind) for registration in registrations]
        update = "UPDATE asked SET state = ? WHERE client = ? AND round = ? AND kind = coalesce(?, kind)"

        def write() -> None:
            """Update the state of the requests in the database, without syncing to disk."""
            with self._without_sync():
                self._db.executemany(f"{update} AND state IN ('open', 'gone')", rows)

        self._writer.write(write)

    def refuse(self, registration: int, round: int, kind: str) -> None:
        """Record that a client's reply was refused, perhaps after its acceptance: it is not sent the request again."""
        self._flush_and_get_db().execute(
            "DELETE FROM replies WHERE client = ? AND round = ? AND kind = ?", (registration, round, kind)
        )
        self._replied.add((registration, round, kind))
        self._close_requests([registration], round, kind, "refused")

    def accept(self, reply: StoredReply) -> None:
        """Store an accepted reply; it is on disk when this returns.

        Raises:
            RunError: if another reply of the client to the same request has been accepted.
        """
        numbers = json.dumps(dict(reply.numbers))
        specs = _SPECS.dump_json(reply.specs).decode()
        key = (reply.registration, reply.round, reply.kind)
        self._flush_and_get_db().execute("BEGIN")
        try:
            with self._db:
                self._db.execute("INSERT INTO replies VALUES (?, ?, ?, ?, ?, ?)", (*key, reply.id, numbers, specs))
                self._db.execute("REPLACE INTO last VALUES (?, ?)", (reply.registration, reply.id))
                self._db.execute("REPLACE INTO asked VALUES (?, ?, ?, ?, 'accepted')", (*key, reply.id))
        except sqlite3.IntegrityError as error:
            raise RunError(
                f"a reply of client {reply.client} in round {reply.round + 1} has been accepted before"
            ) from error
        self._replied.add(key)

    def accepted(self) -> list[StoredReply]:
        """Return the accepted replies that no commit has used, ordered by round and client."""
        replies = list[StoredReply]()
        for key, round, kind, id, numbers, specs in self._flush_and_get_db().execute(
            "SELECT * FROM replies ORDER BY client"
        ):
            client, predecessors = number_and_predecessors(key)
            sent, path = _SPECS.validate_json(specs), self._path(key, id)
            replies.append(StoredReply(client, round, kind, id, json.loads(numbers), sent, path, predecessors))
        return sorted(replies, key=lambda reply: (reply.round, reply.client))

    def prepare(self, round: int, state: Tree, used: Sequence[StoredReply], records: Mapping[str, Any]) -> None:
        """Durably write a round's result ahead of its commit; see `PreparedCommit`."""
        self.flush()
        name = f"state-{round:08d}-{token_hex(4)}.safetensors"
        save_tree(self._folder / name, state)
        keys = [[reply.registration, reply.round, reply.kind] for reply in used]
        fields = {"round": round, "state": name, "used": keys, "records": dict(records)}
        self._db.execute("REPLACE INTO facts VALUES ('prepared', ?)", (json.dumps(fields),))
        self._prepared = fields

    def load_prepared_commit(self) -> PreparedCommit | None:
        """Return the result of a round that is prepared, but not committed; None if there is none.

        Raises:
            RunError: if its file is damaged.
        """
        if not (fields := self._prepared):
            return None
        accepted = {(reply.registration, reply.round, reply.kind): reply for reply in self.accepted()}
        used = [accepted[client, round, kind] for client, round, kind in fields["used"]]
        return PreparedCommit(fields["round"], self._load_state(fields["state"]), used, fields["records"])

    def commit(self, round: int, state: Tree, used: Sequence[StoredReply], facts: Mapping[str, Any]) -> None:
        """Commit a round's state and delete the replies that it used, in one background transaction; see `flush`.

        The state is that of `prepare`, if that was called for the round. Its tensors may be changed after this returns.
        """
        if self._prepared.get("round") != round:
            self.prepare(round, state, used, {})
        previous, name = self._state, self._prepared["state"]
        self._state, self._prepared = name, {}
        last: dict[int, int] = {}
        for client, latest, _ in self._replied:
            last[client] = max(latest, last.get(client, round))
        self._replied = {key for key in self._replied if key[1] == last[key[0]]}
        fields = json.dumps({"round": round, "state": name, "facts": dict(facts)})

        def write() -> None:
            """Commit the round in one transaction, then delete the files of used replies and of the previous state."""
            self._db.execute("BEGIN")
            with self._db:
                self._db.execute("REPLACE INTO facts VALUES ('commit', ?)", (fields,))
                self._db.execute("DELETE FROM facts WHERE name = 'prepared'")
                self._db.executemany(
                    "DELETE FROM replies WHERE client = ? AND round = ? AND kind = ?",
                    [(reply.registration, reply.round, reply.kind) for reply in used],
                )
                self._db.execute("DELETE FROM asked WHERE round < ? AND state != 'open'", (round,))
                self._db.execute(_DELETE_EARLIER)
            for reply in used:
                reply.path.unlink(missing_ok=True)
            if previous is not None:
                (self._folder / previous).unlink(missing_ok=True)

        self._writer.submit(write)

    def discard_replies(self) -> None:
        """Delete all accepted replies that no commit has used."""
        replies = self.accepted()
        self._db.execute("DELETE FROM replies")
        for reply in replies:
            reply.path.unlink(missing_ok=True)
