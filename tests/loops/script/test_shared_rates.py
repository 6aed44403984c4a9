from __future__ import annotations

import torch

from quorate.loops.script._shared_rates import SharedRates


def test_rates_that_have_differed_once_are_compared_at_each_synchronisation():
    rates = SharedRates(torch.optim.SGD([torch.zeros(1)], 0.1))
    due = []
    for other in (0.1, 0.2, 0.1):
        rates.compare([rates.write(), torch.tensor([other], dtype=torch.float64)], 1)
        rates.count_step()
        due.append(rates.is_due(has_synchronised=True, is_exchanging=False))
    assert due == [False, True, True]
