from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.loops.script.same_batches import FirstBatch


def compare(batches, rank, gather):
    model = nn.Identity()
    first = FirstBatch(model, lambda _: None)
    for each in batches:
        model((torch.zeros(1), torch.tensor([each])))
    return first.is_same_on_all([], SimpleNamespace(gather_numbers=gather, node=SimpleNamespace(rank=rank)))


@pytest.mark.parametrize(
    ("batches", "are_same"),
    [([[1], [1]], True), ([[1, 2], [1, 2], [1, 3]], False), ([[1]], False), ([[], []], False)],
    ids=["equal", "one differs", "alone", "unknown"],
)
def test_all_of_several_processes_learn_that_they_have_the_same_inputs(batches, are_same):
    gathered = []

    def collect(numbers):
        gathered.append(numbers)
        return []

    for rank, own in enumerate(batches):
        compare(own, rank, collect)
    for rank, own in enumerate(batches):
        assert compare(own, rank, lambda _: gathered) == are_same
