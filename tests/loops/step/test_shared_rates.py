from __future__ import annotations

from math import inf, nan
from types import SimpleNamespace

import pytest
import torch

from quorate.loops.findings import Findings
from quorate.loops.step import shared_rates
from quorate.loops.step.shared_rates import SharedRates, follow_rates, queue_rates, read_rates


def make_rates(optimizer):
    return SharedRates(optimizer, Findings())


def test_rates_that_have_differed_once_are_compared_at_each_synchronisation():
    rates = make_rates(torch.optim.SGD([torch.zeros(1)], 0.1))
    due = []
    for other in (0.1, 0.2, 0.1):
        rates.compare([rates.write(), torch.tensor([other], dtype=torch.float64)], 1)
        rates.count_step()
        due.append(rates.is_due(has_synchronised=True, is_exchanging=False))
    assert due == [False, True, True]


CPU = torch.device("cpu")


def with_rates(*rates):
    return SimpleNamespace(param_groups=[{"lr": each} for each in rates])


@pytest.fixture
def waits(monkeypatch):
    """Treats the CPU as a GPU whose copies arrive when the host waits, and lists those waits."""
    found = []
    pending = []

    def copy_to_host(tensor):
        target = torch.full_like(tensor, 99)
        pending.append((target, tensor))
        return target

    def wait():
        found.append(len(pending))
        for target, tensor in pending:
            target.copy_(tensor)

    monkeypatch.setattr(shared_rates, "_find_gpu", lambda _: CPU)
    monkeypatch.setattr(shared_rates, "copy_to_host", copy_to_host)
    monkeypatch.setattr(shared_rates, "mark_copies", lambda _: wait)
    return found


def test_rates_that_are_not_positive_and_finite_are_read_as_zero():
    optimizers = [with_rates(0.1, None, torch.tensor([2.0])), with_rates(-1, inf, nan)]
    assert read_rates(optimizers) == (0.1, 0, 2, 0, 0, 0)


@pytest.mark.parametrize(
    ("devices", "expected"),
    [(["cpu"], False), (["cuda:1"], True), (["cuda:0"] * 2, True), (["cuda:0", "cuda:1"], False)],
)
def test_rates_are_on_a_gpu_if_all_their_tensors_share_it(devices, expected):
    class Placed(torch.Tensor):
        device = None

    tensors = [Placed() for _ in devices]
    for tensor, device in zip(tensors, devices, strict=True):
        tensor.device = torch.device(device)
    assert make_rates(with_rates(0.1, *tensors)).are_on_gpu == expected


def test_queued_rates_are_waited_for_once_when_they_are_first_read(waits):
    rate = torch.tensor([0.5])
    queued = queue_rates([with_rates(rate, 0.1, inf)])
    rate.zero_()
    assert (len(queued), len(waits)) == (3, 0)
    assert list(queued) == [0.5, 0.1, 0]
    assert len(waits) == 1


@pytest.mark.parametrize("flag", [False, True])
def test_a_message_has_the_exact_rates_and_then_the_flag(flag):
    rates = make_rates(with_rates(0.1, 0.3))
    assert rates.write().tolist() == [0.1, 0.3]
    assert rates.queue(CPU, flag).tolist() == [0.1, 0.3, flag]


def test_a_message_from_a_gpu_arrives_with_a_later_copy(waits):
    message = make_rates(with_rates(torch.tensor(0.5), 0.1)).queue(CPU, True)
    assert not waits
    read_rates([with_rates(1.0)])
    assert message.tolist() == [0.5, 0.1, 1]


def test_the_largest_rate_is_that_of_the_next_step():
    optimizer = with_rates(1.0, 2.0)
    rates = make_rates(optimizer)
    assert (rates.largest, rates.were_compared) == (2, False)
    rates.compare([rates.write(), rates.write()], 1)
    optimizer.param_groups[1]["lr"] = 16.0
    assert (rates.largest, rates.were_compared, rates.choose()) == (16, True, None)
    rates.compare([torch.tensor([1.0, 17.0]), rates.write()], 1)
    optimizer.param_groups[1]["lr"] = 8.0
    assert (rates.largest, rates.choose()) == (8.5, [1, 8.5])


def test_a_gpu_is_not_waited_for_after_the_first_comparison(waits):
    rates = make_rates(with_rates(1.0, 2.0))
    assert rates.largest == 2
    waits.clear()
    gathered = torch.tensor([[5.0, inf], [5.0, nan], [1.0, 2.0]])
    rates.compare(gathered, 1)
    assert (rates.largest, rates.choose()) == (5, None)
    rates.compare(gathered, 2)
    assert (rates.largest, rates.choose()) == (5, (5, 0))
    assert not waits


def test_unchanged_rates_are_replaced_by_the_common_ones_without_rounding():
    assert follow_rates([0.1], (0.1,), (0.101,)) == (0.101,)


@pytest.mark.parametrize(("is_exchanging", "steps"), [(False, 8), (True, 256)])
def test_equal_rates_are_compared_again_at_the_first_synchronisation_after_some_steps(is_exchanging, steps):
    rates = make_rates(with_rates(0.1))
    for _ in range(2):
        rates.compare([rates.write(), rates.write()], 0)
        for _ in range(steps):
            assert not rates.is_due(True, is_exchanging)
            rates.count_step()
        assert rates.is_due(True, is_exchanging)
        assert not rates.is_due(False, is_exchanging)
