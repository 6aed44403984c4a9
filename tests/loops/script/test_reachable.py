from __future__ import annotations

import gc
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from quorate.loops.script import _search
from tests.forked import ranks


def search_after_a_freeze(store):
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=0, world_size=1)
    wrapper = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(wrapper.parameters(), 0.1)
    trainer = SimpleNamespace(plugins=[{"scaler": torch.amp.GradScaler("cpu")}])
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
    loader = DataLoader([[each] for each in range(100_000)], shuffle=True)
    gc.freeze()
    gc.disable()
    batch = torch.zeros(1)
    assert _search.find_wrappers(wrapper.module) == [wrapper]
    assert _search.find_schedulers([optimizer]) == [scheduler]
    assert loader.sampler in _search.find_samplers()
    with ThreadPoolExecutor() as pool:  # as in a GPU's backward pass
        assert pool.submit(_search.find_scalers).result() == [trainer.plugins[0]["scaler"]]
    unfrozen = set(map(id, gc.get_objects()))
    assert id(batch) in unfrozen
    assert id(scheduler) not in unfrozen
    reference = weakref.ref(batch)
    del batch
    assert reference() is None
    dist.destroy_process_group()


@pytest.mark.processes
def test_frozen_objects_are_found_and_stay_frozen(tmp_path):
    ranks(__name__, [[tmp_path / "store"]])


def test_the_search_keeps_a_scripts_locals():
    rate = 0.1
    settings = locals()
    _search.find_scalers()
    assert settings["rate"] == rate


if __name__ == "__main__":
    search_after_a_freeze(sys.argv[1])
