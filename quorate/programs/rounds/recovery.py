"""From whom a server takes its model: the first one, or a newer one than it has."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.programs.rounds.messages import Hello, Pace, Upload, get_progress
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.record import Record

RETURN_SECONDS = 5.0
"""The time that running workers get to find a server that has just started."""
_SILENCE = 60.0  # seconds after which another worker is asked, if no upload has begun


class Recovered(NamedTuple):
    """A model from workers, with the numbers of those that have sent it."""

    upload: Upload
    tensors: dict[str, Tensor]
    workers: list[int]

    def make_record(self, training: int, pace: Pace) -> Record:
        """Return the record of a server that has stored none; `training` is the number for one that begins here."""
        upload = self.upload
        return Record(
            training=upload.training or training,
            generation=upload.generation,
            version=max(0, upload.version),
            step=upload.step,
            pace=pace,
            warms_up=True,
            sums=upload.sums,
        )

    def update_record(self, stored: Record) -> Record:
        """Return a copy of a server's record that describes this model."""
        # Updates for the server's model may be on their way. The new number drops them, so they leave again.
        pace = stored.pace.model_copy(update={"number": stored.pace.number + 1})
        record = self.make_record(stored.training, pace)
        kept = ("workers", "scripts", "returned_to", "suspects", "excluded", "warms_up")
        return record.model_copy(update={name: getattr(stored, name) for name in kept})


class Recovery:
    """Asks the workers with the newest models, and takes the median if some of them may lie."""

    def __init__(self, method: Method) -> None:
        self._method = method
        self._asked: dict[int, float | None] = {}  # when; None once the upload has begun
        self._uploads: dict[int, tuple[Upload, dict[str, Tensor]]] = {}
        self._silent: set[int] = set()
        self._wanted = 1  # models, of which the median is taken

    def choose_sources(self, hellos: Mapping[int, Hello], ahead: Collection[int] | None) -> list[int] | None:
        """Return the workers whose models are needed; none if the server's stays, and None if that is still open.

        Args:
            hellos: Those of the present workers.
            ahead: Those of them whose models are newer than the server's; None if it has none.
        """
        liars = self._method.count_liars(len(hellos))
        self._wanted = 2 * liars + 1
        by_progress = sorted(sorted(hellos), key=lambda each: get_progress(hellos[each]), reverse=True)
        ordered = sorted(by_progress, key=self._silent.__contains__)
        are_few = len(hellos) < self._method.needed_updates
        if ahead is not None:
            sources = _find_largest_group([each for each in ordered if each in ahead], hellos, liars)
            if len(sources) > liars:
                return sources[: self._wanted]
            # Those that are ahead may all lie. No round could end yet, so nothing is lost by waiting for witnesses.
            return None if sources and are_few else []
        running = [each for each in ordered if hellos[each].version >= 0 and each not in self._silent]
        sources = _find_largest_group(running, hellos, liars)
        if len(sources) >= self._wanted:
            return sources[: self._wanted]
        if len(sources) > liars or (sources and are_few):
            return None
        # Initial weights may differ between honest workers, so their median means nothing.
        return [each for each in ordered if hellos[each].version < 0][:1]

    def is_silent(self, worker: int) -> bool:
        """Return whether a worker was asked long ago, and has not begun to answer; its script may hang."""
        return worker in self._silent

    def take_requests(self, sources: Collection[int], now: float) -> list[int]:
        """Return those of the sources that have not been asked yet."""
        self._silent |= {worker for worker, time in self._asked.items() if time is not None and now > time + _SILENCE}
        new = [each for each in sources if each not in self._asked]
        self._asked |= dict.fromkeys(new, now)
        return new

    def is_expected(self, worker: int) -> bool:
        """Return whether a worker has been asked for its model; if so, its upload may take any time."""
        if worker in self._asked:
            self._asked[worker] = None
            self._silent.discard(worker)
        return worker in self._asked

    def add(self, worker: int, upload: Upload, tensors: dict[str, Tensor]) -> None:
        """Keep a worker's model."""
        self._uploads[worker] = (upload, tensors)

    def forget(self, worker: int) -> None:
        """Drop all that is known of a worker that has left, or whose model is not needed."""
        self._asked.pop(worker, None)
        self._uploads.pop(worker, None)
        self._silent.discard(worker)

    def combine(self, sources: list[int], stored: tuple[Upload, dict[str, Tensor]] | None) -> Recovered | None:
        """Return the model of the sources; None until all have sent theirs.

        Args:
            stored: The server's own model, which fills in for missing sources, so that liars stay a minority.
        """
        if not all(each in self._uploads for each in sources):
            return None
        found = [self._uploads[each] for each in sources]
        if stored is not None:
            found += [stored] * (self._wanted - len(sources))
        found.sort(key=lambda each: get_progress(each[0]))
        upload, tensors = found[len(found) // 2]
        if len(found) > 1:
            steps = sorted(each.step for each, _ in found)
            upload = upload.model_copy(update={"step": steps[len(steps) // 2]})
            tensors = {name: torch.stack([each[name] for _, each in found]).median(0).values for name in tensors}
        return Recovered(upload, tensors, sources)


def _find_largest_group(ordered: list[int], hellos: Mapping[int, Hello], liars: int) -> list[int]:
    """Return the workers of one training: of the first one if nobody lies, and otherwise of that with the most."""
    if not ordered:
        return []
    training = hellos[ordered[0]].training
    if liars:
        training = Counter(hellos[each].training for each in ordered).most_common(1)[0][0]
    return [each for each in ordered if hellos[each].training == training]
