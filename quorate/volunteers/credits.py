"""Who has contributed how much: a row for each volunteer, from the state of its connections."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from quorate.core.jsonl import parsed_lines
from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.volunteers.register import Volunteer

_POINTS = 200  # of the curve, at most


@dataclass(frozen=True)
class Row:
    """A volunteer's contribution.

    Args:
        name: any text.
        samples: of all accepted updates since the run began.
        share: of the samples of all, in [0, 1].
        state: "training", "connected", "away" or "excluded".
        reason: why it is excluded; "" if it is not.
        clients: the numbers of its connections; none if others have its places.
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
    """Return the volunteers, the largest contribution first.

    Args:
        clients: the state of all connections.
        contributed: samples by registration.
        excluded: why connections are excluded, by registration. Their own error messages are not for the public.
    """
    total, found = sum(contributed.values()), list[Row]()
    revoked = {client.number for client in clients if client.state == "revoked"}
    for volunteer in volunteers:
        samples, reason = volunteer.samples(contributed), volunteer.exclusion(excluded, revoked)
        state = _state({clients[number].state for number in volunteer.numbers}) if reason is None else "excluded"
        share = samples / total if total else 0.0
        found.append(Row(volunteer.name, samples, share, state, reason or "", volunteer.numbers))
    return sorted(found, key=lambda row: -row.samples)


def _state(states: Collection[str]) -> str:
    if not {"asked", "sending", "replied"}.isdisjoint(states):
        return "training"
    return "connected" if "waiting" in states else "away"


class RecordedMetrics:
    """The metrics of a run, from its `metrics.jsonl`, of which each call reads the new lines only."""

    def __init__(self, path: Path) -> None:
        self._path, self._offset = path, 0
        self._losses: list[tuple[int, float]] = []
        self.accuracy: float | None = None
        """Of the last evaluation that was read."""

    def losses(self, complete: bool = False) -> list[tuple[int, float]]:
        """Return the training loss as (round, loss), in order, no more points than a chart needs.

        Args:
            complete: the run is over, so that the last line won't be changed any more.
        """
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._offset)
                lines = file.read().splitlines(keepends=True)
            lines = lines if complete else lines[:-1]  # the last one may still be changed
            self._offset += sum(map(len, lines))
            for line in parsed_lines(b"".join(lines).decode(errors="replace")):
                if isinstance(line.get("train_loss"), float):
                    self._losses.append((line["step"], line["train_loss"]))
                self.accuracy = line.get("accuracy", self.accuracy)
        every = -(-len(self._losses) // _POINTS) or 1
        return self._losses[::-every][::-1]


def document(name: str, status: Status, found: Sequence[Row], loss: Sequence[tuple[int, float]]) -> dict[str, Any]:
    """Return what `/status.json` holds.

    Args:
        name: the recipe's.
        loss: by round.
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
