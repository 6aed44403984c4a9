"""The trainings of a queue: a folder with recipes, in which a server and its operators work at the same time.

Files:
    NAME.toml: the recipe of the training NAME; whoever puts one here adds a training.
    queue.json: the state of each; see `Entry`.
    runs/NAME: the folder of its run.
    sites.json: the clients, and what they have decided; see `quorate.sites.queue.board`.
    events.jsonl: what happened, a line each: `time`, `training`, `text`, and `problem`, whether it needs attention.
    lock: locked while queue.json changes.
    serving: locked by the server.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from quorate.core import locks
from quorate.core.errors import DataError, RecipeError, RunError, suggestion
from quorate.core.files import parsed_toml, read_text, to_json, write_atomically
from quorate.core.jsonl import append_line, read_lines
from quorate.core.log import Problem

T = TypeVar("T")
State = Literal["waiting", "running", "finished", "failed", "cancelled"]
OVER = ("finished", "failed", "cancelled")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")


class Entry(BaseModel):
    """A training in a queue.

    Args:
        name: of the recipe's file, and of the run's folder.
        recipe: the file, below the queue's folder; repeated trainings share one.
        priority: larger ones come first.
        state: "waiting" also after an interruption.
        why: what it waits for, or why it has failed.
        digest: SHA-256 of the recipe; another recipe is another training.
        submitted, started, ended: when, as ISO 8601 in UTC; "" if it has not happened.
        attempts: how often it has begun.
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


def now() -> str:
    """Return the time as it is stored."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


class Queue:
    """The folder of a queue.

    Args:
        folder: created if it is missing.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self._file = folder, folder / "queue.json"

    @classmethod
    def open(cls, folder: Path) -> Queue:
        """Return a queue that exists.

        Raises:
            RunError: if the folder is none.
        """
        if not (folder / "queue.json").is_file():
            raise RunError(f"`{folder}` holds no queue", "`quorate federation serve FOLDER` begins one")
        return cls(folder)

    def run(self, name: str) -> Path:
        """Return the folder of a training's run."""
        return self.folder / "runs" / name

    def entries(self) -> list[Entry]:
        """Return all trainings: those that run or wait in their order, then the others, the last one first."""
        with self._locked(shared=True):
            found = self._read()
        open_ones = sorted(
            (each for each in found if each.state not in OVER),
            key=lambda each: (each.state != "running", -each.priority, each.submitted, each.name),
        )
        return open_ones + sorted((each for each in found if each.state in OVER), key=lambda each: each.ended)[::-1]

    def refresh(self) -> list[Entry]:
        """Add recipes that are new in the folder, take note of changed ones, and return all trainings."""
        recipes = {path.name: path for path in sorted(self.folder.glob("*.toml"))}
        digests = {name: hashlib.sha256(path.read_bytes()).hexdigest() for name, path in recipes.items()}

        def changed(found: list[Entry]) -> list[Entry]:
            known = {each.recipe for each in found}
            for each in found:
                if each.state == "waiting" and each.digest != digests.get(each.recipe, ""):
                    each.digest, each.why = digests.get(each.recipe, ""), ""
                    if not each.digest:
                        each.state, each.why, each.ended = "cancelled", f"`{each.recipe}` has been deleted", now()
            new = (name for name in recipes if name not in known)
            return found + [
                Entry(name=recipes[name].stem, recipe=name, digest=digests[name], submitted=now()) for name in new
            ]

        self.change(changed)
        return self.entries()

    def change(self, change: Callable[[list[Entry]], list[Entry]]) -> None:
        """Replace the trainings by what a function makes of them; others wait meanwhile."""
        with self._locked():
            before = self._read()
            old = [each.model_dump() for each in before]
            after = change(before)
            if [each.model_dump() for each in after] != old or not self._file.exists():
                content = {"trainings": [each.model_dump(exclude_defaults=True) for each in after]}
                write_atomically(self._file, (to_json(content, indent=1) + "\n").encode())

    def update(self, name: str, **facts: Any) -> None:
        """Change what is known about one training."""
        self.change(lambda found: [each.model_copy(update=facts) if each.name == name else each for each in found])

    def submit(self, recipe: Path, name: str = "", priority: int = 0) -> Entry:
        """Add a training, or another recipe or priority for one that waits.

        Args:
            name: "": the recipe's.

        Raises:
            QuorateError: if the recipe can't be read, or a training of that name is over or runs.
        """
        name = name or recipe.stem
        if _NAME.fullmatch(name) is None:
            raise RecipeError(f"`{name}` can't be the name of a training", "letters, digits, `-`, `_` and dots")
        parsed_toml(text := read_text(recipe))
        same = [each for each in self.entries() if each.name == name]
        if same and same[0].state != "waiting":
            raise RecipeError(f"there is a training `{name}` already: it is {same[0].state}", "--name NAME")
        write_atomically(self.folder / f"{name}.toml", text.encode())
        self.refresh()
        self.update(name, priority=priority)
        return self.find(name)

    def repeat(self, name: str) -> Entry:
        """Add a training with the recipe of another one."""
        entry = self.find(name)
        if not (self.folder / entry.recipe).exists():
            raise RecipeError(f"the recipe of `{name}` has been deleted", f"put `{entry.recipe}` back into the queue")
        names = {each.name for each in self.entries()}
        new = next(f"{entry.name}-{number}" for number in range(2, 10**6) if f"{entry.name}-{number}" not in names)
        again = Entry(name=new, recipe=entry.recipe, priority=entry.priority, digest=entry.digest, submitted=now())
        self.change(lambda found: [*found, again])
        return again

    def cancel(self, name: str) -> Entry:
        """End a training that waits or runs; the server stops a running one within a second."""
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
        """Add a line to the events."""
        line = {"time": now(), "training": training, "text": str(text), "problem": isinstance(text, Problem)}
        append_line(self.folder / "events.jsonl", json.dumps(line))

    def events(self) -> Sequence[dict[str, Any]]:
        """Return what happened, the oldest first."""
        return read_lines(self.folder / "events.jsonl")

    def save_sites(self, sites: Sequence[Mapping[str, Any]]) -> None:
        """Store the state of all clients."""
        write_atomically(self.folder / "sites.json", to_json({"time": now(), "sites": sites}, indent=1).encode())

    def sites(self) -> list[dict[str, Any]]:
        """Return the state of all clients, as the server has stored it last."""
        path = self.folder / "sites.json"
        return list(json.loads(path.read_text())["sites"]) if path.exists() else []

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Hold the queue for a server.

        Raises:
            RunError: if another one serves it.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        try:
            with locks.locked(self.folder / "serving", wait=False):
                yield
        except BlockingIOError as error:
            raise RunError(f"another process serves `{self.folder}`", "end that process first") from error

    @contextmanager
    def _locked(self, shared: bool = False) -> Iterator[None]:
        with locks.locked(self.folder / "lock", shared=shared):
            yield

    def _read(self) -> list[Entry]:
        if not self._file.exists():
            return []
        try:
            return [Entry.model_validate(each) for each in json.loads(self._file.read_text())["trainings"]]
        except (ValueError, KeyError, ValidationError) as error:
            raise DataError(f"`{self._file}` is damaged: {str(error)[:200]}", "restore it from a backup") from error
