from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from quorate.core.errors import QuorateError
from quorate.loops.script import search
from quorate.loops.script.script_objects import ScriptObjects


@pytest.mark.integration
def test_an_object_that_cant_be_inspected_hides_no_other():
    class Broken(lr_scheduler.LRScheduler):
        fails = True

        @property
        def optimizer(self):
            return 1 / (not self.fails)

    optimizer, other = (torch.optim.SGD([torch.zeros(1)], 1.0) for _ in range(2))
    chained = lr_scheduler.ChainedScheduler([lr_scheduler.LinearLR(optimizer)])
    kept = [Broken.__new__(Broken), lr_scheduler.LinearLR(other)]
    assert search.find_schedulers([optimizer]) == [chained]
    kept[0].fails = False


def test_given_objects_replace_the_search(monkeypatch):
    monkeypatch.setattr(search, "_list_instances", pytest.fail)
    objects = ScriptObjects([], [], torch.amp.GradScaler("cpu", enabled=False))
    assert objects.list_schedulers([]) == objects.list_samplers() == objects.list_scalers() == []


@pytest.mark.parametrize("name", ["scheduler", "sampler", "scaler"])
@pytest.mark.parametrize("value", ["cosine", 3, lr_scheduler.StepLR])
def test_an_object_of_another_kind_is_refused(name, value):
    with pytest.raises(QuorateError, match=f"`{name}` must be the loop's {name}"):
        ScriptObjects(**{name: value})


@pytest.mark.parametrize("is_frozen", [False, True])
def test_the_scripts_variables_are_searched_too_after_a_freeze(is_frozen, monkeypatch):
    listed, both, hidden = (torch.amp.GradScaler("cpu") for _ in range(3))
    referrers = [listed, both]
    if not is_frozen:
        referrers.append(torch.amp.GradScaler.__mro__)
    monkeypatch.setattr(search, "gc", SimpleNamespace(get_referrers=lambda *_: referrers))
    monkeypatch.setattr(search, "list_reachable", lambda: [both, hidden, "other"])
    assert search.find_scalers() == ([listed, both, hidden] if is_frozen else [listed, both])


def test_loaders_are_found_by_given_iterators_or_by_those_that_have_yielded(monkeypatch):
    loaders = [DataLoader(range(3), generator=torch.Generator()) for _ in range(3)]
    begun, waiting = map(iter, loaders[:2])
    next(begun)
    heap = [*loaders, begun, waiting]
    monkeypatch.setattr(search, "_list_instances", lambda base: [each for each in heap if isinstance(each, base)])
    assert search.find_loaders() == [loaders[0]]
    assert search.find_loaders([waiting]) == [loaders[1]]
    assert search.find_loaders([]) == []


def test_a_given_loader_lists_its_samplers_but_no_plain_indices():
    loader = DataLoader(range(3), sampler=[2, 0])
    assert ScriptObjects(sampler=loader).list_samplers() == [loader, loader.batch_sampler]
