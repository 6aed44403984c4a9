"""`hosts.json`, which records in the folder of an unfinished `--hosts` run which machines hold its state."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from quorate.core.errors import RunError
from quorate.core.files import write_json
from quorate.runs.run_folder import HOSTS_NOTE


@dataclass(frozen=True)
class HostsNote:
    """The record of which remote machines store a run.

    Args:
        name: The name under which the machines store the run.
        hosts: The names of the machines, as ssh knows them.
        copied: Whether the local folder has the machines' latest checkpoints.
    """

    name: str
    hosts: tuple[str, ...]
    copied: bool = False

    def write(self, folder: Path) -> None:
        """Write the note into a run's folder."""
        write_json(folder / HOSTS_NOTE, asdict(self))


def read_note(folder: Path) -> HostsNote | None:
    """Return the note in a run's folder; None if there is none.

    Raises:
        RunError: if it is damaged.
    """
    if not (folder / HOSTS_NOTE).is_file():
        return None
    try:
        found = json.loads((folder / HOSTS_NOTE).read_text())
        return HostsNote(str(found["name"]), tuple(map(str, found["hosts"])), bool(found["copied"]))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise RunError(
            f"`{folder / HOSTS_NOTE}` can't be read: {error}",
            "`quorate resume NAME --hosts A,B` lists the runs kept there",
        ) from error
