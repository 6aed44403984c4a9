from __future__ import annotations

import time

import pytest
from torch.utils.data import DataLoader, Dataset

from quorate.loops.work.in_order import PickedBatches
from quorate.loops.work.turns import Pick


class SlowFirstRow(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        time.sleep(0.2 * (index == 0))
        return index


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_each_pick_gets_its_batch_from_a_loader_that_may_deliver_out_of_order():
    loader = DataLoader(SlowFirstRow(), num_workers=2, in_order=False, multiprocessing_context="fork")
    entries = list(loader.batch_sampler)
    batches = PickedBatches(loader, seed=0)
    found = [batches.take(map(Pick, range(first, 4)), lambda: entries.__getitem__) for first in range(4)]
    assert found == list(DataLoader(range(4)))
    assert not loader.in_order
