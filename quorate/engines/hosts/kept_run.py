"""The files that a machine keeps of a run started over ssh, until the launching machine has copied the result."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Collection
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

from quorate.core import locks

NAME = re.compile(r"\w[\w.-]{0,99}", re.ASCII)
"""The pattern of a valid name for a kept run."""


def kept_runs_folder() -> Path:
    """Return the folder with all runs that this machine keeps; unlike a temporary one, it survives a restart."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "quorate" / "hosts"


class KeptRun:
    """The folder of one run on this machine; machines with a common home folder share it.

    Raises:
        ValueError: if `name` is not a valid run name.
    """

    def __init__(self, name: str) -> None:
        """Validate a run's name, and set the paths under which this machine keeps the run's files."""
        if not NAME.fullmatch(name):
            raise ValueError(f"`{name}` is not a valid run name")
        self.folder = kept_runs_folder() / name
        self.run = self.folder / "run"
        """The run's folder, as `quorate.runs.run_folder` describes it."""

    def describe(self) -> dict[str, Any]:
        """Describe the run; see `open` in `quorate.engines.hosts.remote`.

        The result holds the run's folder and state, and the names of all kept runs.

        Raises:
            OSError: if this machine can't store runs.
        """
        root = self.folder.parent
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(root, os.W_OK):
            raise PermissionError(f"`{root}` is not writable")
        facts = {}
        with suppress(OSError, ValueError):
            facts = json.loads((self.run / "run.json").read_text())
        return {
            "folder": str(self.folder),
            "runs": sorted(each.parent.parent.name for each in root.glob("*/run/run.json")),
            "finished": facts.get("result") is not None,
            "running": self._running_workers(),
        }

    def lock_worker(self, rank: int) -> AbstractContextManager[None]:
        """Return the file lock that is held while the worker of a rank is running."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return locks.lock_file(self.folder / f"worker-{rank}")

    def note_worker(self, rank: int, worker: str) -> None:
        """Write a description of a rank's process into its lock file, for anyone who finds the lock held."""
        (self.folder / f"worker-{rank}").write_text(worker)

    def _running_workers(self) -> list[str]:
        """Return the descriptions of the workers whose locks are currently held."""
        found = []
        for path in sorted(self.folder.glob("worker-*")):
            try:
                with locks.lock_file(path, shared=True, wait=False):
                    pass
            except BlockingIOError:
                found.append(path.read_text())
            except FileNotFoundError:  # another machine has just removed the folder
                pass
        return found

    def remove_if_empty(self) -> None:
        """Remove the folder if it holds neither a checkpoint nor a model, and no worker runs."""
        with suppress(OSError):
            if not self._running_workers() and not any(self.run.rglob("*.safetensors")):
                shutil.rmtree(self.folder, ignore_errors=True)

    def remove(self, copied: Collection[str]) -> list[str]:
        """Delete a finished run; if some model files were not copied, delete only checkpoints and return those paths.

        Args:
            copied: names of the files of which the other machine has a copy.
        """
        own = [str(each) for each in sorted(self.run.glob("*.safetensors")) if each.name not in copied]
        shutil.rmtree(self.run / "checkpoints" if own else self.folder, ignore_errors=True)
        return own
