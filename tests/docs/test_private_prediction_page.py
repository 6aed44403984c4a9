"""The costs that the docstring of `quorate.programs.private_prediction.roles` states."""

from __future__ import annotations

import re

import pytest
from torch import nn

from quorate.engines.trace import Trace
from quorate.programs.private_prediction import roles
from quorate.programs.private_prediction.roles import CLIENT, FIRST, OWNER, Offer, private_prediction
from tests.tiny import randn, simulate

MODELS = {
    "linear, relu, linear, choice": (nn.Sequential(nn.Linear(12, 6), nn.ReLU(), nn.Linear(6, 10)), (12,)),
    "linear, relu, pool, linear, choice": (
        nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(8, 10)),
        (1, 6, 6),
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("layers", MODELS)
def test_rounds_and_bytes_of_a_private_prediction_are_as_the_page_says(layers):
    said = re.search(
        r"linear layer takes (\d+), a ReLU (\d+), 2 x 2 max pooling (\d+), .* ten classes (\d+)\..* (\d+) bytes",
        " ".join(roles.__doc__.split()),
    )
    rounds = dict(zip(("linear", "relu", "pool", "choice"), map(int, said.groups()), strict=False))
    model, shape = MODELS[layers]
    given, trace = {CLIENT: randn(100, *shape), OWNER: Offer(model, shape)}, Trace(4)
    outcomes = simulate(lambda node: private_prediction(node, given.get(node.rank)), 4, trace=trace)
    assert outcomes[FIRST].rounds == sum(rounds[layer] for layer in layers.split(", "))
    assert trace.links[CLIENT, FIRST][0] == pytest.approx(int(said[5]) * given[CLIENT].numel(), abs=1000)
