from __future__ import annotations

from contextlib import nullcontext
from math import cos, pi

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.loops.findings import Findings
from quorate.loops.parties.party import Party
from quorate.loops.step.mean_rates import MeanRates


def cosine(step):
    return (1 + cos(pi * min(1, step / 400))) / 2


@pytest.mark.parametrize(
    ("other", "accept", "stops"),
    [
        (lambda step: cosine(2 * step), [], True),
        (lambda step: cosine(2 * step), ["different rates"], False),
        (lambda step: cosine(step + 20), [], False),
    ],
    ids=["shorter", "accepted", "ahead"],
)
def test_a_party_stops_if_its_schedule_is_far_from_the_mean(other, accept, stops):
    party = Party(None, None, None, pytest.fail, print)
    party.findings = Findings(accept)
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    rates = MeanRates(party, optimizer)
    with pytest.raises(QuorateError, match="mean of all parties' learning rates") if stops else nullcontext():
        for step in range(400):
            optimizer.param_groups[0]["lr"] = cosine(step)
            _, own, momentum = rates.describe()
            rates.follow([2, own + other(step), momentum])
            assert rates.get() == pytest.approx([(cosine(step) + other(step)) / 2])
