from __future__ import annotations

import pytest
import torch

from quorate.core.global_generators import preserve_rng_state, seed_temporarily
from tests import emulated_gpu


@pytest.fixture(params=["cpu", "cuda:0"])
def device(request, monkeypatch):
    emulated_gpu.install(monkeypatch)
    return request.param


def test_a_seed_gives_the_numbers_of_its_device_and_leaves_later_ones_as_they_were(device):
    with preserve_rng_state(device):
        expected = torch.rand(3, device=device)
    drawn = []
    for _ in range(2):
        with seed_temporarily(5, device):
            drawn.append(torch.rand(3, device=device))
    assert torch.equal(*drawn)
    assert not torch.equal(drawn[0], expected)
    assert torch.equal(torch.rand(3, device=device), expected)


def test_drawing_is_noticed_on_the_device(device):
    with seed_temporarily(5, device) as drawn:
        torch.ones(3, device=device) + 1
        assert not drawn()
        torch.nn.functional.dropout(torch.ones(3, device=device))
        assert drawn()


def test_no_gpu_is_asked_for_numbers_of_the_cpu(monkeypatch):
    emulated_gpu.install(monkeypatch)
    emulated_gpu.CALLS.clear()
    with preserve_rng_state("cpu"), seed_temporarily(5, "cpu"):
        pass
    assert emulated_gpu.CALLS == []
