"""`hosts.json` in the folder of a run that `--hosts` has started and that is not finished: where its state is."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from quorate.core.errors import RunError
from quorate.core.files import write_json
from quorate.runs.run_folder import HOSTS_NOTE


@dataclass(frozen=True)
class HostsNote:
    """Which machines keep a run.

    Args:
        name: under which they keep it.
        hosts: The names of the machines, as ssh knows them.
        copied: whether the folder on this machine has their last checkpoints.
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
