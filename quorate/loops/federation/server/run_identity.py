"""Which workers belong to a server's run.

A run has the name of its folder. Its workers remember that, and the folder's random id. A server with a new folder
continues only a run that is lost: nobody has ended it, and its server is gone. The identity folder's `runs.json` tells
that; a machine whose copy is older learns of a stop from the workers that were connected.

A folder that replaces a deleted one of the same name always takes such workers. Any other folder may be meant for the
next run. It takes them only until it has a model of its own, and never those whose scripts name another run. If the
operator has named it, new workers first get a moment to begin that next run.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from pydantic import BaseModel, ValidationError

from quorate.core.errors import RunError
from quorate.core.files import quote_path, write_atomically
from quorate.core.locks import lock_file
from quorate.core.log import Problem
from quorate.core.terminal import escape_line
from quorate.loops.federation.wire import Rejected, RunClaim

_REMEMBERED = 1000  # folders
_NEW_RUN_SECONDS = 30.0  # from a server's start, in which new workers may begin another run
_SHARE_OF_TIMEOUT = 0.25  # of a lost run's worker that this may take; the outage has used up some of it
_NEW_PROCESS = "a new process can join the server's present run"
_FOR_NEW_RUN = "For a new run instead, end this one by `quorate federation stop`, and serve with another --out"
# Ends the id in the claim of a script that has given `run`. A worker repeats the id, so every later server sees that.
_NAMED = ":named"


class _Folder(BaseModel):
    """A run folder; `trainings` are the random numbers of its models, which a file of 0.7 lacks."""

    path: str
    has_ended: bool = False
    trainings: list[int] | None = None


class _Served(BaseModel):
    """The run folders that servers with one identity have had, by their ids; the last one has had the last server."""

    format: int = 1
    folders: dict[str, _Folder] = {}


class RunIdentity:
    """The run in the folder `where`, whose random id is `folder_id`, given the server's identity folder."""

    def __init__(self, identity_folder: Path, where: Path, folder_id: str, log: Callable[[str], None]) -> None:
        self._file = identity_folder / "runs.json"
        self._path = _to_text(where.resolve())
        self._log = log
        self.claim = RunClaim(name=_to_text(os.path.basename(os.path.abspath(where))), folder=folder_id)
        """That of the workers which this server admits."""
        self._training = 0
        self._started = time.monotonic()
        self.is_named = True
        """Whether the operator has chosen the folder. A command without one may just have been repeated."""
        self._own = {folder_id}  # with the lost folders whose workers it has admitted
        self._served = self._read()
        earlier = self._served.folders.pop(folder_id, None)
        trainings = [] if earlier is None else earlier.trainings or []
        self._served.folders[folder_id] = _Folder(path=self._path, trainings=trainings)
        self._write()

    def note_training(self, training: int) -> None:
        """Take the random number of the model that the server has; 0 while it has none."""
        is_new = training not in (0, self._training)
        self._training = training
        if not is_new:
            return
        served = self._read()
        own = served.folders.setdefault(self.claim.folder, _Folder(path=self._path))
        own.trainings = sorted({*(own.trainings or ()), training})
        self._served = served
        self._write()

    def make_claim(self, given: RunClaim | None) -> RunClaim:
        """Return the claim for a worker that is admitted with a given one."""
        if given is not None and _is_named(given):
            return self.claim.model_copy(update={"folder": self.claim.folder + _NAMED})
        return self.claim

    def judge(
        self, claim: RunClaim | None, training: int, timeout: float = 0.0, has_successor: bool = False
    ) -> Rejected | None:
        """Return the refusal of a worker of another run, given the random number of its model; None admits it.

        Args:
            timeout: The seconds for which the worker waits for a server; 0 if they are unknown.
            has_successor: Whether a new process is connected with its invitation.
        """
        if claim is None or (training and training == self._training):
            return None
        folder_id = claim.folder.removesuffix(_NAMED)
        if folder_id == self.claim.folder:
            return None
        name = escape_line(claim.name[:200])
        known = self._served.folders.get(self._find_folder(training) or folder_id)
        if claim.is_stopped or (known is not None and known.has_ended):
            why = f"it belongs to the run `{name}`, which has ended or was stopped; the server holds another run"
            return Rejected(why=why, hint=_NEW_PROCESS, is_final=True)
        has_folder = known is not None and self._is_elsewhere(known)
        has_same_place = claim.name == self.claim.name and not has_folder
        wants_other_name = _is_named(claim) and claim.name != self.claim.name
        if known is not None and has_folder and _is_served(Path(known.path)):
            remedy = "its own server, which is still running"
        elif has_same_place or folder_id in self._own:
            self._own.add(folder_id or self.claim.folder)
            return None
        elif not (self._training or wants_other_name or has_successor):
            return self._adopt_unless_early(folder_id, name, timeout)
        elif has_folder:
            remedy = "`quorate resume` with its folder, which still exists"
        else:
            remedy = f"a server with `--out {quote_path(Path(name))}`"
        why = f"it belongs to the run `{name}`, which needs {remedy}; this server holds another run"
        # Until this run has begun, its operator may notice the mistake. A script that names its run may be early.
        return Rejected(why=why, hint=_NEW_PROCESS, is_final=bool(self._training and claim.folder))

    def end(self) -> None:
        """Note that the run is finished or stopped, so that only its own folder continues it."""
        self._served = self._read()
        folders = self._served.folders
        earlier = {key for key, each in folders.items() if each.path == self._path}
        for key in sorted(earlier | self._own):
            folders.setdefault(key, _Folder(path=self._path)).has_ended = True
        self._write()

    def _adopt_unless_early(self, folder_id: str, name: str, timeout: float) -> Rejected | None:
        """Count a lost folder as one of this run, unless new workers may still come."""
        seconds = min(_NEW_RUN_SECONDS, _SHARE_OF_TIMEOUT * timeout) if timeout else _NEW_RUN_SECONDS
        if self.is_named and time.monotonic() < self._started + seconds:
            why = (
                f"it belongs to the lost run `{name}`, which continues here unless new workers begin another run within"
                f" {seconds:.0f} seconds of the server's start"
            )
            return Rejected(why=why, is_final=False)
        self._own.add(folder_id)
        self._log(Problem(f"workers of the run `{name}` have lost their server, and continue here. {_FOR_NEW_RUN}"))
        return None

    def _find_folder(self, training: int) -> str | None:
        """Return the id of the last folder that has had a model."""
        folders = reversed(self._served.folders.items())
        return next((key for key, each in folders if training in (each.trainings or ())), None)

    def _is_elsewhere(self, folder: _Folder) -> bool:
        return folder.path != self._path and os.path.exists(Path(folder.path, "run.json"))

    def _read(self) -> _Served:
        try:
            return _Served.model_validate_json(self._file.read_bytes())
        except FileNotFoundError:
            return _Served()
        except (OSError, ValidationError) as error:
            raise RunError(
                f"`{self._file}`, the list of earlier runs, is damaged or can't be read",
                "end the workers of those runs, and remove the file",
            ) from error

    def _write(self) -> None:
        recent = dict(list(self._served.folders.items())[-_REMEMBERED:])
        try:
            write_atomically(self._file, _Served(folders=recent).model_dump_json().encode())
        except OSError as error:
            self._log(Problem(f"can't write `{self._file}` ({error.strerror}), so give each run its own --out"))


def _is_named(claim: RunClaim) -> bool:
    """Return whether a worker's script has named its run."""
    return not claim.folder or claim.folder.endswith(_NAMED)


def _is_served(where: Path) -> bool:
    """Return whether a server holds the lock of a run folder."""
    try:
        with lock_file(where / "lock", shared=True, wait=False):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


def _to_text(path: str | Path) -> str:
    """Return a path that JSON can hold, whatever its encoding is."""
    return os.fsencode(path).decode(errors="replace")
