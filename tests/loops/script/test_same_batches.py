from __future__ import annotations

import warnings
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
    first.compare([], SimpleNamespace(gather_numbers=gather, node=SimpleNamespace(rank=rank)))


@pytest.mark.parametrize(
    ("batches", "warning_ranks"),
    [([[1], [1]], [0]), ([[1, 2], [1, 2], [1, 3]], []), ([[1]], []), ([[], []], [])],
    ids=["equal", "one differs", "alone", "unknown"],
)
def test_rank_0_warns_if_all_of_several_processes_have_the_same_inputs(batches, warning_ranks):
    gathered = []

    def collect(numbers):
        gathered.append(numbers)
        return []

    for rank, own in enumerate(batches):
        compare(own, rank, collect)
    for rank, own in enumerate(batches):
        with warnings.catch_warnings(record=True, action="always") as caught:
            compare(own, rank, lambda _: gathered)
        assert any("same first batch" in str(each.message) for each in caught) == (rank in warning_ranks)
