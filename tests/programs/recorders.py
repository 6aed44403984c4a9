"""Recorders that keep in memory what programs commit."""

from __future__ import annotations

from quorate.core.state_names import find_state_mismatch
from quorate.core.trees import flatten, nest


class Memory:
    """A recorder that keeps what every rank commits, and goes on from what another one has kept."""

    def __init__(self, resumed=None, step=0):
        self.resumed, self.step, self.kept, self.losses = resumed, step, {}, {}

    def restore(self, rank, shared, own):
        if self.resumed is None:
            return 0, shared, own
        held = [nest(each) for each in self.resumed.kept[rank, self.step]]
        assert (find_state_mismatch(shared, held[0]), find_state_mismatch(own, held[1])) == (
            None,
            None,
        )  # as a run checks its checkpoint
        return self.step, *held

    def should_checkpoint(self, step):
        return True

    def evaluates(self, step):
        return False

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        copies = [{key: tensor.clone() for key, tensor in flatten(tree).items()} for tree in (shared, own)]
        self.kept[rank, step], self.losses[rank, step] = copies, loss


class StepMetrics(Memory):
    """Keeps the metrics that rank 0 commits at each step, and all committed states."""

    def __init__(self, *given):
        super().__init__(*given)
        self.metrics = {}

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        super().commit(rank, step, now, loss, shared, own)
        if rank == 0:
            self.metrics[step] = metrics
