"""From whom a server that has just started takes its model: the first one, or a newer one than it has stored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.programs._rounds.messages import Hello, Pace, Upload
from quorate.programs._rounds.method import Method
from quorate.programs._rounds.record import Record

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
        return Record(training=upload.training or training, version=max(0, upload.version), step=upload.step, pace=pace)

    def update_record(self, stored: Record) -> Record:
        """Return a copy of a stored record that describes this model."""
        # Updates for the stored model may be on their way. The new number drops them, so they leave again.
        pace = stored.pace.model_copy(update={"number": stored.pace.number + 1})
        upload = self.upload
        return stored.model_copy(update={"version": max(0, upload.version), "step": upload.step, "pace": pace})


class Recovery:
    """Asks the workers with the newest models, and takes the median if some of them may lie."""

    def __init__(self, method: Method) -> None:
        self._method = method
        self._asked: dict[int, float | None] = {}  # when; None once the upload has begun
        self._uploads: dict[int, tuple[Upload, dict[str, Tensor]]] = {}
        self._silent: set[int] = set()
        self._wanted = 1  # models, of which the median is taken

    def choose_sources(self, hellos: Mapping[int, Hello], stored: Upload | None) -> list[int] | None:
        """Return the workers whose models are needed; none if the stored one stays, and None if that is still open.

        Args:
            hellos: Those of the present workers.
            stored: The training and the version of the stored model, if there is one.
        """
        liars = self._method.count_liars(len(hellos))
        wanted = self._wanted = 2 * liars + 1
        ordered = sorted(hellos, key=lambda each: (each in self._silent, -hellos[each].version, each))
        if stored is not None:
            own = [each for each in ordered if hellos[each].training == stored.training]
            ahead = [each for each in own if hellos[each].version > stored.version]
            if len(ahead) > liars:
                return ahead[:wanted]
            # Those that are ahead may all lie. No round could begin yet, so nothing is lost by waiting for witnesses.
            return None if ahead and len(hellos) < self._method.needed_updates else []
        trainings = Counter(hellos[each].training for each in ordered if hellos[each].version >= 0)
        for training, count in trainings.most_common(1):
            if count >= wanted:
                return [each for each in ordered if hellos[each].training == training][:wanted]
            if count > liars or len(hellos) < self._method.needed_updates:
                return None
        # Initial weights may differ between honest workers, so their median means nothing.
        return [each for each in ordered if hellos[each].version < 0][:1]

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
        return worker in self._asked

    def add(self, worker: int, upload: Upload, tensors: dict[str, Tensor]) -> None:
        """Keep a worker's model."""
        self._uploads[worker] = (upload, tensors)

    def forget(self, worker: int) -> None:
        """Drop all that is known of a worker that has left."""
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
        found.sort(key=lambda each: each[0].version)
        upload, tensors = found[len(found) // 2]
        if len(found) > 1:
            steps = sorted(each.step for each, _ in found)
            upload = upload.model_copy(update={"step": steps[len(steps) // 2]})
            tensors = {name: torch.stack([each[name] for _, each in found]).median(0).values for name in tensors}
        return Recovered(upload, tensors, sources)
