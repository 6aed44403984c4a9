"""What a tracker has received of a run: a JSON file in the run's `trackers/` for each destination.

Keys:
    tracker: the tracker's name.
    id: the ID of the run in the tracker.
    last: the last step and value that were sent, for each metric.
    offset: the bytes of `metrics.jsonl` that were sent; only for a server of own loops.
    status: the status with which the tracker's run was ended; null while it is open.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

from pydantic import BaseModel

from quorate.core.files import write_json

FOLDER = "trackers"


class Sent(BaseModel):
    """What a tracker has received of a run; see the module for the fields."""

    tracker: str
    id: str | None = None
    last: dict[str, tuple[int, float]] = {}
    offset: int = 0
    status: str | None = None

    def save(self, path: Path | None) -> None:
        """Write the record, unless the path is None."""
        if path is not None:
            path.parent.mkdir(exist_ok=True)
            write_json(path, self.model_dump())


def record_path(folder: Path, tracker: str, destination: str) -> Path:
    """Return the path of the record of what was sent to a destination.

    The record is named by a digest, as a URL may hold a password.
    """
    digest = hashlib.sha256(destination.encode(errors="replace")).hexdigest()[:12]
    stem = re.sub(r"\W+", "_", tracker.rpartition(":")[2])
    return folder / FOLDER / f"{stem}-{digest}.json"


def read_record(path: Path) -> Sent | None:
    """Read the record of what a tracker has received; None if it is missing or damaged."""
    try:
        return Sent.model_validate_json(path.read_bytes())
    except (OSError, ValueError):
        return None


def list_trackers(folder: Path) -> list[str]:
    """Return the names of the trackers that have received a run."""
    return sorted({sent.tracker for path in (folder / FOLDER).glob("*.json") if (sent := read_record(path))})
