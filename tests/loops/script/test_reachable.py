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

from quorate.loops.script import reachable, search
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
    assert search.find_wrappers(wrapper.module) == [wrapper]
    assert search.find_schedulers([optimizer]) == [scheduler]
    assert loader.sampler in search.find_samplers()
    with ThreadPoolExecutor() as pool:  # as in a GPU's backward pass
        assert pool.submit(search.find_scalers).result() == [trainer.plugins[0]["scaler"]]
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


@pytest.mark.integration
def test_the_search_keeps_a_scripts_locals():
    rate = 0.1
    settings = locals()
    search.find_scalers()
    assert settings["rate"] == rate


def search_from(root, monkeypatch):
    monkeypatch.setattr(reachable, "_list_roots", lambda: [root])
    return list(map(id, reachable.list_reachable()))


def test_the_search_enters_the_scripts_namespaces_but_no_classes_libraries_or_data(monkeypatch):
    wanted = SimpleNamespace()
    module = {"__spec__": None, "__name__": "any", "value": wanted}
    entered = [
        {"value": wanted},
        ["__spec__", wanted],
        [wanted] * 2000,
        module | {"__file__": "/project/train.py"},
        module | {"__file__": "/project/train.py"} | dict.fromkeys(range(2001)),
        module | {"__name__": "__main__"},
    ]
    skipped = [type("Holder", (), {"value": wanted}), [wanted] * 2001, (wanted,) * 2001, module]
    skipped += [module | {"__file__": each.__file__} for each in (weakref, search)]
    assert [id(wanted) in search_from(each, monkeypatch) for each in entered] == [True] * 6
    assert [id(wanted) in search_from(each, monkeypatch) for each in skipped] == [False] * 6


def test_the_search_lists_the_nearest_objects_once_until_it_exceeds_its_limit(monkeypatch):
    chain = [[] for _ in range(9)]
    for number, each in enumerate(chain):
        each.extend([*chain[: number + 2], "text"])
    monkeypatch.setattr(reachable, "_MOST_OBJECTS", 4)
    assert search_from(chain[0], monkeypatch) == list(map(id, chain[:5]))


def test_the_search_starts_at_the_callers_variables_and_keeps_none_alive(monkeypatch):
    monkeypatch.setattr(reachable, "_MOST_OBJECTS", 0)
    batch = torch.zeros(1)
    reference = weakref.ref(batch)
    assert {id(batch), id(globals())} <= set(map(id, reachable.list_reachable()))
    del batch
    assert reference() is None


def test_another_thread_finds_its_own_variables_and_those_of_the_main_thread(monkeypatch):
    def suspend(value):
        yield

    values = [object(), object(), object()]
    generators = list(map(suspend, values))
    frames = {number: each.gi_frame for number, each in enumerate(generators)}
    threads = SimpleNamespace(get_ident=lambda: 1, main_thread=lambda: SimpleNamespace(ident=0))
    monkeypatch.setattr(reachable, "threading", threads)
    monkeypatch.setattr(reachable, "sys", SimpleNamespace(_current_frames=frames.copy, getrefcount=sys.getrefcount))
    monkeypatch.setattr(reachable, "_MOST_OBJECTS", 0)
    found = set(map(id, reachable.list_reachable()))
    assert [id(each) in found for each in values] == [True, True, False]


if __name__ == "__main__":
    search_after_a_freeze(sys.argv[1])
