"""The state of codecs when the members of an elastic simulation change."""

from __future__ import annotations

import pytest
import torch

from quorate.core.trees import leaf, map_tree
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs.synchronous_sgd import synchronous_sgd
from tests.engines.simulator import elastic_runs
from tests.engines.simulator.elastic_runs import EACH, event, simulated
from tests.engines.simulator.elastic_runs import Memory as Epochs

CODEC = ErrorFeedback(TopK(0.1), momentum=0.5)


class Memory(Epochs):
    """Also keeps copies of what was committed, and gives copies back, as a run's recorder does."""

    def __init__(self):
        super().__init__()
        self.states = {}

    def restore(self, rank, shared, own):
        step, shared, own = super().restore(rank, shared, own)
        return step, shared, map_tree(torch.Tensor.clone, own)

    def commit(self, rank, step, now, loss, shared, own, metrics=None):
        super().commit(rank, step, now, loss, shared, own)
        self.states[len(self.epochs) - 1, rank, step] = map_tree(torch.Tensor.clone, own)["exchange"]


def sparse(node, training, _):
    return synchronous_sgd(node, training, Exchange(CODEC), **EACH)


@pytest.mark.integration
@pytest.mark.parametrize("check_aliasing", [False, True])
@pytest.mark.usefixtures("shared_tensors")
def test_members_that_stay_keep_their_residuals_and_new_ones_start_without(check_aliasing, monkeypatch):
    """The step that a crash interrupts has written to the residuals already."""
    monkeypatch.setattr(elastic_runs, "Memory", Memory)
    events = event("crash", 0.33, 3), event("join", 1.1, 3)
    found, memory, _, _ = simulated(sparse, *events, check_aliasing=check_aliasing)
    assert bool(found.isfinite().all())
    left, joined = memory.epochs[1:]
    assert left.members == (0, 1, 2)
    for number, epoch, stayed in ((0, left, (0, 1, 2)), (1, joined, (0, 1, 2))):
        assert epoch.step > 0
        for rank in stayed:
            for kind in ("residual", "momentum"):
                held = leaf(epoch.committed[rank].own["exchange"], kind)
                assert torch.equal(held, leaf(memory.states[number, rank, epoch.step], kind))
                assert held.any()
    assert not leaf(joined.committed[3].own["exchange"], "residual").any()
