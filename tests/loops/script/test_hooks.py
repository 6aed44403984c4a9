from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.loops.script.hooks import watch_optimizer_loads


class WithoutHooks(torch.optim.SGD):
    def load_state_dict(self, state_dict):
        self.param_groups[0]["lr"] = state_dict["param_groups"][0]["lr"]


class Extended(torch.optim.SGD):
    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)


@pytest.mark.parametrize("kind", [torch.optim.SGD, WithoutHooks, Extended])
def test_each_watcher_sees_each_load_once_and_in_order(kind):
    model = nn.Linear(1, 1)
    optimizer = kind(model.parameters(), 0.1)
    state = kind(model.parameters(), 0.5).state_dict()
    seen = []
    with (
        watch_optimizer_loads(optimizer, lambda loaded: seen.append(loaded.param_groups[0]["lr"])),
        watch_optimizer_loads(optimizer, lambda _: seen.append("second")),
    ):
        optimizer.load_state_dict(state)
    optimizer.load_state_dict(state)
    assert seen == [0.5, "second"]
    assert "load_state_dict" not in vars(optimizer)
