"""A cluster of constant speed, and a recorder of the staleness that its workers report."""

from __future__ import annotations

from quorate.core.cluster import Cluster
from tests.programs.recorders import Memory

STEADY = Cluster(seconds_per_sample=1e-3, latency=1e-4)


class Noted(Memory):
    """Keep every fifth step, and the staleness that workers report."""

    def __init__(self, *given, every=5):
        super().__init__(*given)
        self.every, self.staleness, self.when = every, {}, {}

    def should_checkpoint(self, step):
        return bool(self.every) and step % self.every == 0

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        super().commit(rank, step, now, loss, shared, own)
        self.when[rank, step] = now
        if metrics is not None:
            self.staleness[rank, step] = metrics["staleness"]
