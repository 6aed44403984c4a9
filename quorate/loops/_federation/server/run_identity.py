"""Which workers belong to a server's run.

A run has the name of its folder. Its workers remember that, and the folder's random id. A server with a new folder
continues only a run of the same name that is lost: nobody has ended it, and its folder is gone. The identity folder's
`runs.json` tells that; a machine whose copy is older learns of a stop from the workers that were connected.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from pydantic import BaseModel, ValidationError

from quorate.core.errors import RunError
from quorate.core.files import quote_path, write_atomically
from quorate.core.log import Problem
from quorate.core.terminal import escape_line
from quorate.loops._federation.wire import Rejected, RunClaim

_REMEMBERED = 1000  # folders
_NEW_PROCESS = "a new process can join the server's present run"


class _Folder(BaseModel):
    path: str
    has_ended: bool = False


class _Served(BaseModel):
    """The run folders that servers with one identity have had, by their ids."""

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
        self.training = 0
        """The random number of the model that the server has; 0 while it has none."""
        self._own = {folder_id}  # with the lost folders whose workers it has admitted
        self._served = self._read()
        self._served.folders[folder_id] = _Folder(path=self._path)
        self._write()

    def judge(self, claim: RunClaim | None, training: int) -> Rejected | None:
        """Return the refusal of a worker of another run, given the random number of its model; None admits it."""
        if training and training == self.training:
            return None
        if claim is None:
            if training and any(each.has_ended or self._is_elsewhere(each) for each in self._served.folders.values()):
                why = "it may belong to an earlier run, which its version of quorate can't tell"
                return Rejected(why=why, hint=_NEW_PROCESS, is_final=True)
            return None
        if claim.folder == self.claim.folder:
            return None
        name = escape_line(claim.name[:200])
        known = self._served.folders.get(claim.folder)
        if claim.is_stopped or (known is not None and known.has_ended):
            why = f"it belongs to the run `{name}`, which has ended or was stopped; the server holds another run"
            return Rejected(why=why, hint=_NEW_PROCESS, is_final=True)
        if known is not None and self._is_elsewhere(known):
            remedy = "`quorate resume` with its folder, which still exists"
        elif claim.name != self.claim.name:
            remedy = f"a server with `--out {quote_path(Path(name))}`"
        else:
            self._own.add(claim.folder or self.claim.folder)
            return None
        why = f"it belongs to the run `{name}`, which needs {remedy}; this server holds another run"
        # Until this run has begun, its operator may notice the mistake. A script that names its run may be early.
        return Rejected(why=why, hint=_NEW_PROCESS, is_final=bool(self.training and claim.folder))

    def end(self) -> None:
        """Note that the run is finished or stopped, so that only its own folder continues it."""
        self._served = self._read()
        earlier = {key for key, each in self._served.folders.items() if each.path == self._path}
        for key in sorted(earlier | self._own):
            self._served.folders[key] = _Folder(path=self._path, has_ended=True)
        self._write()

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


def _to_text(path: str | Path) -> str:
    """Return a path that JSON can hold, whatever its encoding is."""
    return os.fsencode(path).decode(errors="replace")
