"""The table of contributions: a row for each volunteer, built from the state of its connections."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from quorate.core.jsonl import parse_lines
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.volunteers.register import Volunteer

_POINTS = 200  # of the curve, at most


@dataclass(frozen=True)
class Row:
    """A volunteer's contribution.

    Args:
        name: the volunteer's name; any text.
        samples: total samples of all accepted updates since the run began.
        share: the volunteer's fraction of all samples, in [0, 1].
        state: "training", "connected", "away" or "excluded".
        reason: why it is excluded; "" if it is not.
        clients: the client numbers of its connections; none if all have been reassigned.
    """

    name: str
    samples: float
    share: float
    state: str
    reason: str
    clients: tuple[int, ...]


def rows(
    volunteers: Iterable[Volunteer],
    clients: Sequence[ClientStatus],
    contributed: Mapping[int, float],
    excluded: Mapping[int, str],
) -> list[Row]:
    """Return a row for each volunteer, sorted by contributed samples, largest first.

    Args:
        clients: the state of all connections.
        contributed: samples by registration.
        excluded: why connections are excluded, by registration. Their own error messages are not for the public.
    """
    total, found = sum(contributed.values()), list[Row]()
    revoked = {client.number for client in clients if client.state == "revoked"}
    for volunteer in volunteers:
        samples, reason = volunteer.samples(contributed), volunteer.exclusion(excluded, revoked)
        state = (
            _volunteer_state({clients[number].state for number in volunteer.numbers}) if reason is None else "excluded"
        )
        share = samples / total if total else 0.0
        found.append(Row(volunteer.name, samples, share, state, reason or "", volunteer.numbers))
    return sorted(found, key=lambda row: -row.samples)


def _volunteer_state(states: Collection[str]) -> str:
    """Return "training", "connected" or "away", given the states of a volunteer's connections."""
    if not {"asked", "sending", "replied"}.isdisjoint(states):
        return "training"
    return "connected" if "waiting" in states else "away"


class RecordedMetrics:
    """Reads a run's metrics incrementally from its `metrics.jsonl`; each call reads only the new lines."""

    def __init__(self, path: Path) -> None:
        self._path, self._offset = path, 0
        self._losses: list[tuple[int, float]] = []
        self.accuracy: float | None = None
        """The accuracy of the last evaluation that was read."""

    def losses(self, complete: bool = False) -> list[tuple[int, float]]:
        """Return the training loss as (round, loss) pairs in order, downsampled for a chart.

        Args:
            complete: the run is over, so that the last line won't be changed any more.
        """
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._offset)
                lines = file.read().splitlines(keepends=True)
            lines = lines if complete else lines[:-1]  # the last one may still be changed
            self._offset += sum(map(len, lines))
            for line in parse_lines(b"".join(lines).decode(errors="replace")):
                if isinstance(line.get("train_loss"), float):
                    self._losses.append((line["step"], line["train_loss"]))
                self.accuracy = line.get("accuracy", self.accuracy)
        every = -(-len(self._losses) // _POINTS) or 1
        return self._losses[::-every][::-1]


def status_document(
    name: str, status: Status, found: Sequence[Row], loss: Sequence[tuple[int, float]]
) -> dict[str, Any]:
    """Return the content of `/status.json`: the run's progress, and the volunteers' contributions.

    Args:
        name: the recipe's name.
        loss: the training loss, as (round, loss) pairs.
    """
    return {
        "name": name,
        "state": status.state,
        "round": status.round,
        "rounds": status.rounds,
        "seconds": status.seconds,
        "seconds_left": status.eta,
        "accuracy": status.accuracy,
        "samples": sum(row.samples for row in found),
        "volunteers": [asdict(row) for row in found],
        "loss": [list(point) for point in loss],
    }
