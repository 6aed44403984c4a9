"""The server's means of masked numbers that are no part of the model, such as logged losses."""

from __future__ import annotations

from torch import Tensor

from quorate.core.messages import Message
from quorate.loops.federation.masks.unmasking import Committee, Opened, Unmasking
from quorate.loops.federation.masks.words import LOGGED, SKEW, decode_numbers, describe_numbers
from quorate.loops.federation.questions import Tensors, Waiting, run_together
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import (
    MOST_VALUES,
    InvalidMessage,
)

LAST_VALUES_SECONDS = 60.0
"""For which the first script that ends waits for what the others log after the last round."""


class Means:
    """Keeps each worker's last upload of each name, until enough others have that name."""

    def __init__(self, unmasking: Unmasking) -> None:
        self._unmasking = unmasking
        self._committee: Committee | None = None
        self._uploads: dict[str, dict[int, Message]] = {}
        self._overdue: set[str] = set()

    def add(self, worker: int, name: str, tensors: Tensors) -> None:
        """Take a worker's upload, or raise `InvalidMessage`."""
        if not (name.startswith(LOGGED) or name == SKEW) or not tensors[name]:
            raise InvalidMessage(f"an unexpected tensor {name!r}")
        committee = self._unmasking.committee
        if committee is None or tensors[name][0].tolist() != [committee.number]:
            return
        if committee is not self._committee:
            self._committee = committee
            self._uploads.clear()
        message = read_message(tensors, name, committee.describe_upload((describe_numbers(1),)))
        if name not in self._uploads and len(self._uploads) > MOST_VALUES:
            return
        uploads = self._uploads.setdefault(name, {})
        if worker in uploads:
            self._overdue.add(name)
        uploads[worker] = tuple(each.clone() for each in message[1:])  # a view would keep its packet in memory

    def list_logged(self) -> set[str]:
        """Return the names of the logged values that wait."""
        return {name.removeprefix(LOGGED) for name in self._uploads if name.startswith(LOGGED)}

    def open(self, is_final: bool) -> Waiting[dict[str, Tensor]]:
        """Return the means that are due. Each waits a while for all workers, since changing subsets tell more."""
        committee = self._committee
        if committee is None:
            return {}
        names = []
        for name, uploads in self._uploads.items():
            is_due = is_final or name in self._overdue or uploads.keys() >= self._unmasking.keys.keys()
            if is_due and len(uploads) >= FEWEST_SUMMED:
                names.append(name)
        self._overdue.difference_update(names)
        tasks = [self._unmasking.open_sum(self._uploads.pop(each), each.encode(), committee) for each in names]
        pairs = zip(names, (yield from run_together(tasks)), strict=True)
        return {
            name: decode_numbers(each.words[0]) / len(each.workers) for name, each in pairs if isinstance(each, Opened)
        }
