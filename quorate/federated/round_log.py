"""The log of each round's clients: `rounds.jsonl` in the run folder, with one JSON object per round.

Keys:
    round: round number, from 1, like steps.
    clock_seconds: time on the run's clock at the end of the round.
    asked: the selected clients.
    accepted: those whose reply was accepted, and used.
    unused: if there are any, those whose reply was accepted, but could not be part of the secure sum: `client`, `why`.
    refused: those whose reply was rejected: `client`, `why`, `hostile`, true for a message that no correct client
        sends, and `final`, true if the client was excluded from the rest of the run.
    gone: those that disconnected or failed: `client`, `why`, `hostile`, and `error`, true if the client has reported
        an error of its own.
    late: stragglers, selected in this round or before, whose replies were no longer needed.
    bytes_up, bytes_down: received from clients, and sent to them.

Events between two commits belong to the round that the second one completes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.core.files import to_json
from quorate.core.jsonl import append_line, read_lines, write_lines
from quorate.core.trees import Tree, leaf
from quorate.federated import Reply
from quorate.federated.statistics import is_query

FILE = "rounds.jsonl"

Publish = Callable[[int, Tensor, Sequence[Reply], Sequence[float] | None], None]
"""Is called after each round with its number, from 1, the parameters (d,), the aggregated replies and their weights."""


class RoundLog:
    """Collects the events of the current round, and appends them to `rounds.jsonl` when the round is complete.

    Args:
        folder: the run folder; None to write nothing.
        after: number of completed rounds of a resumed run; the lines of later rounds are removed.
        publish: callback that is called after each round.
    """

    def __init__(self, folder: Path | None = None, after: int = 0, publish: Publish | None = None) -> None:
        """Start the log, removing the lines of rounds later than `after` from the folder's `rounds.jsonl`."""
        self._path, self._publish = None if folder is None else folder / FILE, publish
        if self._path is not None:
            write_lines(self._path, [line for line in read_lines(self._path) if line["round"] <= after])
        self._reset_events()

    def _reset_events(self) -> None:
        self._asked: list[int] = []
        self._accepted: list[int] = []
        self._late: list[int] = []
        self._refused: list[dict[str, Any]] = []
        self._failed: list[dict[str, Any]] = []
        self._unused: list[dict[str, Any]] = []
        self._up = self._down = 0

    def events(self) -> dict[str, Any]:
        """Return the events since the last written line, as a dictionary with the keys of a line."""
        return {
            "asked": sorted(self._asked),
            "accepted": sorted(self._accepted),
            **({"unused": self._unused} if self._unused else {}),
            "refused": self._refused,
            "gone": self._failed,
            "late": sorted(self._late),
            "bytes_up": self._up,
            "bytes_down": self._down,
        }

    def load_events(self, events: Mapping[str, Any]) -> None:
        """Restore the events that `events` returned before a crash."""
        self._asked, self._accepted, self._late = (list(events[key]) for key in ("asked", "accepted", "late"))
        self._unused, self._refused, self._failed = (list(events.get(key, ())) for key in ("unused", "refused", "gone"))
        self._up, self._down = events["bytes_up"], events["bytes_down"]

    def record_request(self, clients: Sequence[int], size: int, kind: str = "train") -> None:
        """Record that clients were sent a request of `size` bytes each.

        Args:
            kind: the kind of request; only "train" and queries count as selecting a client, queries once per round.
        """
        self._asked += clients if kind == "train" else []
        self._asked += [client for client in clients if client not in self._asked] if is_query(kind) else []
        self._down += size * len(clients)

    def record_reply_bytes(self, size: int) -> None:
        """Add a reply of `size` bytes to the round's uploaded bytes."""
        self._up += size

    def record_accepted(self, client: int) -> None:
        """Record that a client's reply was accepted."""
        self._accepted.append(client)

    def record_acknowledged(self, reply: Reply) -> None:
        """Record a reply that the server does not store; a reply to a query counts as accepted, once per round."""
        if is_query(reply.kind) and reply.client not in self._accepted:
            self._accepted.append(reply.client)

    def record_left_out(self, client: int, why: str) -> None:
        """Record that a client's accepted reply is not part of the model."""
        if client in self._accepted:  # a reply that arrives during a sum is accepted in the line before
            self._accepted.remove(client)
        self._unused.append({"client": client, "why": why})

    def record_restart(self) -> None:
        """Discard the accepted replies recorded so far, because the round has been restarted."""
        self._accepted.clear()

    def record_refused(self, client: int, why: str, malicious: bool = False, final: bool = False) -> None:
        """Record that a client's reply was rejected; `final`: the client is excluded from the rest of the run."""
        entry = {"client": client, "why": why, "hostile": malicious} | ({"final": True} if final else {})
        if not (final and entry in self._refused):  # a resumed server may exclude a client again
            self._refused.append(entry)

    def record_missing_exclusions(self, excluded: Mapping[int, str]) -> None:
        """After a resume, record the excluded clients, with their reasons, that a crash kept out of the file."""
        known = set() if self._path is None else {each["client"] for each in excluded_clients(self._path.parent)}
        for client in sorted(excluded.keys() - known):
            self.record_refused(client, excluded[client], malicious=True, final=True)

    def record_failure(self, client: int, why: str, malicious: bool = False, *, is_error: bool = False) -> None:
        """Record that a client has disconnected or failed, and will not reply; `is_error`: it has reported an error."""
        entry = {"client": client, "why": why, "hostile": malicious}
        if is_error:
            entry["error"] = True
        self._failed.append(entry)

    def record_stragglers(self, clients: Sequence[int]) -> None:
        """Record stragglers: clients whose requests were cancelled."""
        self._late += clients

    def finish_round(
        self,
        round: int,
        clock: float,
        state: Tree | None = None,
        used: Sequence[Reply] = (),
        weights: Sequence[float] | None = None,
    ) -> None:
        """Publish a completed round, append its line to the log, and start collecting the next round's events.

        Args:
            round: number of completed rounds.
            clock: time on the run's clock, in seconds.
            state: the server's state; like `used` and `weights`, as in `Server.commit`.
        """
        if self._publish is not None and state is not None:
            self._publish(round, leaf(state, "parameters"), used, weights)
        line = {"round": round, "clock_seconds": clock, **self.events()}
        if self._path is not None:
            append_line(self._path, to_json(line))
        self._reset_events()


def read_rounds(folder: Path) -> list[dict[str, Any]]:
    """Return the entries of a run folder's `rounds.jsonl`, in order."""
    return read_lines(folder / FILE)


def excluded_clients(folder: Path) -> list[dict[str, Any]]:
    """Return the clients that were excluded from a run: `client`, in which `round`, and `why`."""
    return [
        {"client": each["client"], "round": line["round"], "why": each["why"]}
        for line in read_rounds(folder)
        for each in line["refused"]
        if each.get("final")
    ]
