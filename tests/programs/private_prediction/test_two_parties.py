from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError, RunError
from quorate.engines.trace import Trace
from quorate.privacy.two_party import plan
from quorate.programs.private_prediction.roles import Offer
from quorate.programs.private_prediction.two_parties import two_party_prediction
from tests.tiny import randn, simulate


def predict(x, offer, size=2, **settings):
    return simulate(lambda node: two_party_prediction(node, offer if node.rank else x), size, **settings)


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 7])
def test_the_client_alone_gets_the_model_s_classes_for_the_estimated_bytes(count, monkeypatch):
    monkeypatch.setattr(plan, "_BATCH_VALUES", 60)  # batches of three
    torch.manual_seed(0)
    model, x, trace = nn.Sequential(nn.Linear(30, 20), nn.ReLU(), nn.Linear(20, 4)), 5 * randn(count, 30), Trace(2)
    client, owner = predict(x, Offer(model, (30,)), trace=trace)
    assert client.classes.tolist() == model(x).argmax(1).tolist()
    assert (client.rounds, owner.classes) == (8, None)
    assert trace.bytes == pytest.approx(count * plan.plan_model(model, (30,), 1.0).estimate_bytes(), rel=0.15)


def test_the_reason_for_refused_inputs_names_no_value():
    with pytest.raises(QuorateError, match="the client has no inputs that") as refused:
        predict(torch.full((1, 3), 777.0), Offer(nn.Linear(3, 2), (3,)))
    assert "777" not in str(refused.value)


def test_other_numbers_of_ranks_are_refused():
    with pytest.raises(RunError, match="needs 2 ranks, not 4"):
        predict(randn(1, 3), Offer(nn.Linear(3, 2), (3,)), 4)
