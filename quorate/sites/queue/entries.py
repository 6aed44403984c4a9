"""A queue of training runs: a folder of recipes that a server and its operators access concurrently.

Files:
    NAME.toml: the recipe of the training NAME; whoever puts one here adds a training.
    queue.json: the state of each; see `Entry`.
    runs/NAME: the folder of its run.
    weights/: copies of the models that recipes name as `weights`, by their SHA-256.
    sites.json: the clients, and what they have decided; see `quorate.sites.queue.board`.
    events.jsonl: what happened, a line each: `time`, `training`, `text`, and `problem`, whether it needs attention.
    lock: locked while queue.json changes.
    serving: locked by the server.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import chain, count
from pathlib import Path
from typing import Any, Literal

import tomli_w
from pydantic import BaseModel, ConfigDict

from quorate.core import locks
from quorate.core.errors import DataError, RecipeError, RunError, suggestion
from quorate.core.files import parse_toml, quote_path, read_bounded, read_text, to_json, write_atomically
from quorate.core.jsonl import append_line, read_lines
from quorate.core.log import Problem
from quorate.core.pinned_weights import pin_weights
from quorate.core.warning_kinds import Expense, issue_warning

State = Literal["waiting", "running", "finished", "failed", "cancelled"]
OVER = ("finished", "failed", "cancelled")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")
_LARGEST = 1 << 24  # bytes of a recipe that are read
_UNREADABLE = "unreadable"  # in place of a digest
_DAMAGE = (ValueError, LookupError, TypeError, RecursionError)  # what a damaged JSON file raises
_EVENT = {"time", "training", "text", "problem"}


class Entry(BaseModel):
    """A training run in a queue.

    Args:
        name: name of the recipe's file, and of the run folder.
        recipe: the recipe's file, relative to the queue's folder; repeated training runs share one.
        priority: training runs with a higher priority come first.
        state: the run's state; it is "waiting" again after an interruption.
        why: what it waits for, or why it has failed.
        digest: SHA-256 of the recipe; a different recipe is a different training run.
        submitted, started, ended: when, as ISO 8601 in UTC; "" if it has not happened.
        attempts: number of times that the run has been started.
        salt: random text that makes a repeated training a new one for clients, also if a backup has lost its name.
        without_undecided: whether an operator has said that the run need not wait for clients that have not decided.
    """

    model_config = ConfigDict(extra="ignore")

    name: str
    recipe: str
    priority: int = 0
    state: State = "waiting"
    why: str = ""
    digest: str = ""
    submitted: str = ""
    started: str = ""
    ended: str = ""
    attempts: int = 0
    salt: str = ""
    without_undecided: bool = False


def now() -> str:
    """Return the current time as an ISO 8601 timestamp in UTC."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


class Queue:
    """The folder of a queue.

    Args:
        folder: the queue's folder; it is created if it is missing.
    """

    def __init__(self, folder: Path) -> None:
        """Refer to a folder that holds a queue of training runs; nothing is read yet."""
        self.folder, self._file = folder, folder / "queue.json"
        self.digests = dict[str, str]()
        """The SHA-256 of each recipe's file at the last `refresh`."""

    @classmethod
    def open(cls, folder: Path) -> Queue:
        """Open an existing queue.

        Raises:
            RunError: if the folder is not a queue.
        """
        if not (folder / "queue.json").is_file():
            raise RunError(f"`{folder}` holds no queue", "`quorate federation serve FOLDER` begins one")
        return cls(folder)

    def run(self, name: str) -> Path:
        """Return the run folder of the training run called `name`."""
        return self.folder / "runs" / name

    def entries(self) -> list[Entry]:
        """Return all training runs: running and waiting ones in queue order, then ended ones, the most recent first."""
        with self._file_lock(shared=True):
            found = self._read()
        open_ones = sorted(
            (each for each in found if each.state not in OVER),
            key=lambda each: (each.state != "running", -each.priority, each.submitted, each.name),
        )
        return open_ones + sorted((each for each in found if each.state in OVER), key=lambda each: each.ended)[::-1]

    def has_begun(self, name: str) -> bool:
        """Return whether a training run already has a run folder, which fixes the recipe that it started with."""
        return (self.run(name) / "run.json").exists()

    def command(self, verb: str, name: str) -> str:
        """Return the command line `quorate federation VERB FOLDER NAME` for a training run of this queue."""
        return f"quorate federation {verb} {quote_path(self.folder)} {quote_path(name)}"

    def refresh(self) -> list[Entry]:
        """Scan the folder for new, changed and deleted recipes, update the queue, and return all its entries."""

        def sync_with_folder(found: list[Entry]) -> list[Entry]:
            """Update the entries for changed or deleted recipe files, and append entries for new ones."""
            known = {each.recipe for each in found}
            self.digests = self._read_digests(known)  # under the lock, or a recipe just submitted would seem deleted
            for each in found:
                self._apply_file_change(each, self.digests.get(each.recipe, ""))
            for file, digest in self.digests.items():
                if file not in known:
                    name = _unused_name(file.removesuffix(".toml"), {each.name for each in found})
                    found.append(Entry(name=name, recipe=file, digest=digest, submitted=now()))
            return found

        self.change(sync_with_folder)
        return self.entries()

    def _read_digests(self, known: Collection[str]) -> dict[str, str]:
        """Return the SHA-256 of each recipe by file name, ignoring new hidden files such as those of editors."""
        digests = {}
        for path in sorted(self.folder.iterdir()):  # unlike `glob`, this fails if the folder can't be read
            file = _valid_text(path.name)
            if file.endswith(".toml") and (file in known or not file.startswith(".")):
                try:
                    digests[file] = hashlib.sha256(_read_bytes(path)).hexdigest()
                except DataError:
                    digests[file] = _UNREADABLE
        return digests

    def _apply_file_change(self, entry: Entry, digest: str) -> None:
        """Update an entry that has not started, after its recipe file changed.

        An empty `digest` means that the file was deleted.
        """
        if digest == entry.digest:
            return
        if not digest:
            if entry.state == "waiting":
                entry.state, entry.why, entry.ended = "cancelled", f"`{entry.recipe}` has been deleted", now()
                entry.digest = ""
        elif (entry.state == "waiting" and not self.has_begun(entry.name)) or _can_be_corrected(entry):
            entry.state, entry.digest, entry.why, entry.ended = "waiting", digest, "", ""
            entry.without_undecided = False

    def change(self, change: Callable[[list[Entry]], list[Entry]]) -> None:
        """Update the queue under its file lock, replacing the list of entries with the result of `change`."""
        with self._file_lock():
            before = self._read()
            old = [each.model_dump() for each in before]
            after = change(before)
            if [each.model_dump() for each in after] != old or not self._file.exists():
                trainings = [each.model_dump(exclude_defaults=True) | {"state": each.state} for each in after]
                content = {"trainings": trainings}
                write_atomically(self._file, (to_json(content, indent=1) + "\n").encode())

    def update(self, name: str, **facts: Any) -> None:
        """Set fields of the entry called `name`."""
        self.change(lambda found: [each.model_copy(update=facts) if each.name == name else each for each in found])

    def advance(self, entry: Entry, **facts: str | int) -> bool:
        """Set fields of an entry and return True, unless it has ended or its recipe has changed since it was read."""
        facts, done = {key: _valid_text(each) if isinstance(each, str) else each for key, each in facts.items()}, False

        def update_if_current(found: list[Entry]) -> list[Entry]:
            """Set the fields of the entry with the same name and recipe digest, unless it has ended."""
            nonlocal done
            for place, each in enumerate(found):
                if (each.name, each.digest) == (entry.name, entry.digest) and each.state not in OVER:
                    found[place], done = each.model_copy(update=facts), True
            return found

        self.change(update_if_current)
        return done

    def submit(self, recipe: Path, name: str = "", priority: int = 0) -> Entry:
        """Add a training run, or replace the recipe or priority of one that is waiting or whose recipe was invalid.

        Args:
            name: name of the training run; "": the recipe's name.

        Raises:
            QuorateError: if the recipe can't be read, or a training of that name is over or runs.
        """
        name = name or recipe.stem
        if _NAME.fullmatch(name) is None:
            raise RecipeError(f"`{name}` can't be the name of a training", "letters, digits, `-`, `_` and dots")
        text = _make_self_contained(recipe, self.folder)
        path = self.folder / f"{name}.toml"
        same = next((each for each in self.entries() if each.name == name), None)
        if same is not None:
            if same.recipe != path.name or not (same.state == "waiting" or _can_be_corrected(same)):
                raise RecipeError(f"there is a training `{name}` already: it is {same.state}", "--name NAME")
            if self.has_begun(name) and hashlib.sha256(text.encode()).hexdigest() != same.digest:
                raise RecipeError(f"the training `{name}` has begun with another recipe, and keeps it", "--name NAME")
        write_atomically(path, text.encode())
        if same is not None and same.state == "failed":
            self.update(name, digest="")  # so that it is checked again: the mistake may have been in another file
        self.refresh()
        self.update(name, priority=priority)
        return self.find(name)

    def repeat(self, name: str) -> Entry:
        """Add a new training run with the recipe of an existing one."""
        entry = self.find(name)
        if not (self.folder / entry.recipe).exists():
            raise RecipeError(f"the recipe of `{name}` has been deleted", f"put `{entry.recipe}` back into the queue")
        salt = secrets.token_hex(8)
        again = Entry(name="", recipe=entry.recipe, priority=entry.priority, digest=entry.digest, salt=salt)

        def append_repetition(found: list[Entry]) -> list[Entry]:
            """Return the entries with the repeated training run appended under an unused name."""
            runs = {each.name for each in (self.folder / "runs").glob("*")}  # an older queue.json may not know all
            again.name, again.submitted = _unused_name(entry.name, runs | {each.name for each in found}), now()
            return [*found, again]

        self.change(append_repetition)
        return again

    def start(self, name: str) -> Entry:
        """Let a training run start as soon as enough clients take part, without waiting for undecided ones."""
        entry = self.find(name)
        if entry.state != "waiting":
            raise RecipeError(f"only a training that waits can be started, and `{name}` is {entry.state}")
        self.update(name, without_undecided=True)
        return self.find(name)

    def cancel(self, name: str) -> Entry:
        """Cancel a waiting or running training run; the server stops a running one within a second."""
        entry = self.find(name)
        if entry.state in OVER:
            raise RecipeError(f"the training `{name}` is over: it is {entry.state}")
        self.update(entry.name, state="cancelled", why="an operator has cancelled it", ended=now())
        return self.find(entry.name)

    def prioritise(self, name: str, priority: int) -> Entry:
        """Change the priority of a training that waits."""
        entry = self.find(name)
        if entry.state != "waiting":
            raise RecipeError(f"only trainings that wait have a priority, and `{name}` is {entry.state}")
        self.update(name, priority=priority)
        return self.find(name)

    def find(self, name: str) -> Entry:
        """Return a training by its name.

        Raises:
            RecipeError: if there is none.
        """
        entries = {each.name: each for each in self.entries()}
        if name not in entries:
            raise RecipeError(f"the queue has no training `{name}`", suggestion(name, entries))
        return entries[name]

    def note(self, text: str, training: str = "") -> None:
        """Append an event to `events.jsonl`."""
        line = {"time": now(), "training": training, "text": str(text), "problem": isinstance(text, Problem)}
        append_line(self.folder / "events.jsonl", json.dumps(line))

    def events(self) -> Sequence[dict[str, Any]]:
        """Return the queue's events, the oldest first."""
        return [each for each in read_lines(self.folder / "events.jsonl") if each.keys() >= _EVENT]

    def save_sites(self, sites: Sequence[Mapping[str, Any]]) -> None:
        """Store the state of all clients."""
        write_atomically(self.folder / "sites.json", to_json({"time": now(), "sites": sites}, indent=1).encode())

    def sites(self, *, warn: bool = True) -> list[dict[str, Any]]:
        """Return the state of all clients, as the server has stored it last; [] if that is missing or damaged.

        Args:
            warn: Warn of damage. A server writes the file again.
        """
        path = self.folder / "sites.json"
        try:
            sites = json.loads(path.read_bytes())["sites"]
            return [dict(each, name=each["name"], state=each["state"]) for each in sites]
        except FileNotFoundError:
            return []
        except (OSError, *_DAMAGE):
            if warn:
                issue_warning(Expense(f"`{path}` is damaged: the queue's server will rewrite it"), stacklevel=2)
            return []

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Hold the queue's server lock while the context is open.

        Raises:
            RunError: if another one serves it.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        with ExitStack() as held:
            try:
                with self._file_lock():  # `is_served` takes the server's lock for a moment
                    held.enter_context(locks.lock_file(self.folder / "serving", wait=False))
            except BlockingIOError as error:
                raise RunError(f"another process serves `{self.folder}`", "end that process first") from error
            yield

    def is_served(self) -> bool:
        """Return whether a server currently holds the queue's server lock."""
        try:
            with self._file_lock(shared=True), locks.lock_file(self.folder / "serving", shared=True, wait=False):
                return False
        except BlockingIOError:
            return True

    @contextmanager
    def _file_lock(self, shared: bool = False) -> Iterator[None]:
        """Hold the lock that guards `queue.json` while the context is open."""
        with locks.lock_file(self.folder / "lock", shared=shared):
            yield

    def _read(self) -> list[Entry]:
        """Parse the entries in `queue.json`, if it exists; raise `DataError` if it is damaged."""
        if not self._file.exists():
            return []
        try:
            return [Entry.model_validate(each) for each in json.loads(self._file.read_bytes())["trainings"]]
        except _DAMAGE as error:
            cause = str(error).partition("\n")[0][:200]
            raise DataError(
                f"`{self._file}` is damaged: {cause}",
                "restore it from a backup, or delete it: then each recipe in the folder is queued again, also a"
                " cancelled one, and continues its run if it has one",
            ) from error


def _can_be_corrected(entry: Entry) -> bool:
    """Return whether a training run ended before its first attempt, because of an invalid or deleted recipe."""
    return not entry.attempts and (entry.state == "failed" or (entry.state == "cancelled" and not entry.digest))


def _unused_name(name: str, names: Collection[str]) -> str:
    """Return the first of NAME, NAME-2, NAME-3, ... that is not among the names."""
    return next(each for each in chain([name], (f"{name}-{number}" for number in count(2))) if each not in names)


def _valid_text(text: str) -> str:
    """Replace the lone surrogates by which Python represents bytes that are not UTF-8."""
    return text.encode(errors="replace").decode()


def _read_bytes(path: Path) -> bytes:
    """Read a recipe file up to a size limit, allowing symbolic links."""
    return read_bounded(path, _LARGEST, "recipe", links=True)


def read_recipe(path: Path) -> tuple[str, dict[str, Any]]:
    """Return the text and the tables of a recipe's file.

    Raises:
        QuorateError: if it is not a regular file with TOML.
    """
    _read_bytes(path)  # which refuses a pipe, on which the server would block
    text = read_text(path)
    try:
        return text, parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        raise RecipeError(f"`{path}` is not valid TOML: {error}") from error


def _pin_task_weights(whole: dict[str, Any], source: Path, folder: Path) -> bool:
    """Point `weights` of a recipe in the folder `source` to a copy in a queue's folder; return whether it has any."""
    task = whole.get("task")
    if not isinstance(task, dict) or not isinstance(task.get("weights"), str):
        return False
    task["weights"] = pin_weights(source / task["weights"], folder)
    return True


def _make_self_contained(path: Path, folder: Path) -> str:
    """Return the text of a recipe with its plan, and copy its weights to `folder`: both may change while it waits."""
    text, whole = read_recipe(path)
    if _pin_task_weights(whole, path.parent, folder):
        text = tomli_w.dumps(whole)
    if not isinstance(whole.get("plan"), str):
        return text
    from quorate.runs.recipe.plans import load_plan  # imports torch

    return tomli_w.dumps(whole | {"plan": load_plan(whole["plan"], path.parent).to_table()})
