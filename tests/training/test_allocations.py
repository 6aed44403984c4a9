from __future__ import annotations

import torch

from quorate.training.allocations import Allocations


def test_storages_count_once_and_until_they_are_freed():
    before = torch.zeros(1000)
    with Allocations() as counted:
        first = torch.zeros(100)
        view = first[:10].add_(1)
        before.add_(1)
        second = first * 2
        del first, second
        assert counted.held == 400  # the view keeps the first one alive
        del view
    assert (counted.held, counted.peak) == (0, 800)


def test_the_heap_and_large_tensors_have_their_peaks_at_different_times():
    with Allocations() as counted:
        torch.empty(1 << 20, dtype=torch.uint8, device="meta")
        torch.empty(1 << 26, dtype=torch.uint8, device="meta")
    assert (counted.heap, counted.mapped, counted.peak) == (1 << 20, 1 << 26, 1 << 26)
