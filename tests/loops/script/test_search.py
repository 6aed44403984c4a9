from __future__ import annotations

import pytest
import torch
from torch.optim import lr_scheduler

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.script import _search
from quorate.loops.script._script_objects import ScriptObjects


def test_an_object_that_cant_be_inspected_is_named_and_hides_no_other():
    class Broken(lr_scheduler.LRScheduler):
        fails = True

        @property
        def optimizer(self):
            return 1 / (not self.fails)

    optimizer, other = (torch.optim.SGD([torch.zeros(1)], 1.0) for _ in range(2))
    chained = lr_scheduler.ChainedScheduler([lr_scheduler.LinearLR(optimizer)])
    kept = [Broken.__new__(Broken), lr_scheduler.LinearLR(other)]
    with pytest.warns(QuorateWarning, match="leaves out a `Broken`.*pass it as `scheduler=`"):
        assert _search.find_schedulers([optimizer]) == [chained]
    kept[0].fails = False


def test_given_objects_replace_the_search(monkeypatch):
    monkeypatch.setattr(_search, "_list_instances", pytest.fail)
    objects = ScriptObjects([], [], torch.amp.GradScaler("cpu", enabled=False))
    assert objects.list_schedulers([]) == objects.list_samplers() == objects.list_scalers() == []


@pytest.mark.parametrize("name", ["scheduler", "sampler", "scaler"])
@pytest.mark.parametrize("value", ["cosine", 3, lr_scheduler.StepLR])
def test_an_object_of_another_kind_is_refused(name, value):
    with pytest.raises(QuorateError, match=f"`{name}` must be the loop's {name}"):
        ScriptObjects(**{name: value})
