from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.engines.trace import Trace
from quorate.programs.private_prediction.roles import CLIENT, FIRST, OWNER, SECOND, Offer, private_prediction
from tests.engines.grpc.relay import ranks
from tests.tiny import cnn, randn, simulate

X = randn(21, 1, 6, 6, seed=3)


def program(model, x=X, shape=(1, 6, 6), batch=8):
    given = {CLIENT: x, OWNER: Offer(model, shape, batch)}
    return lambda node: private_prediction(node, given.get(node.rank))


@pytest.mark.integration
def test_simulated_and_relayed_ranks_find_the_classes_of_the_owners_model():
    model, trace = cnn(), Trace(4)
    with torch.no_grad():
        outputs = model(X)
    first, second = outputs.topk(2).values.T
    clear = first - second > 1e-3  # closer outputs may change places
    simulated = simulate(program(model), 4, trace=trace, check_aliasing=True)
    relayed = ranks.run(program(model), 4)
    for outcomes in (simulated, relayed):
        assert torch.equal(outcomes[CLIENT].classes[clear], outputs.argmax(1)[clear])
        assert [each.classes for each in outcomes[1:]] == [None] * 3
        assert outcomes[FIRST].rounds == outcomes[SECOND].rounds > 5
        assert outcomes[OWNER].dealt == simulated[OWNER].dealt
    assert trace.links.keys() == {(0, 1), (0, 2), (0, 3), (1, 0), (2, 0), (1, 2), (2, 1), (3, 0), (3, 1), (3, 2)}
    description = 8 * (9 * len(list(model)) + 3 + 1)  # nine numbers a layer, the shape of an input, the batch
    assert trace.links[OWNER, CLIENT][0] == description
    assert trace.links[CLIENT, OWNER][0] == 8 + 32  # the number of inputs, and a key
    assert trace.links[OWNER, SECOND][0] == sum(simulated[OWNER].dealt) + 32 + description


def test_the_reason_that_all_ranks_receive_does_not_name_an_input():
    with pytest.raises(RunError, match="the client has no inputs that") as refused:
        simulate(program(cnn(), torch.full((2, 1, 6, 6), 54321.0)), 4)
    assert "54321" not in str(refused.value)


def test_three_ranks_are_too_few():
    with pytest.raises(RunError, match="needs 4 ranks, not 3"):
        simulate(program(cnn()), 3)


def test_a_layer_that_is_not_supported_is_named():
    with pytest.raises(RunError, match="can't compute layer 1, GELU"):
        simulate(program(nn.Sequential(nn.Linear(2, 2), nn.GELU()), randn(1, 2), (2,)), 4)


def test_a_model_of_a_matrix_of_outputs_has_no_classes():
    with pytest.raises(RunError, match=r"outputs are of shape \(n, 3, 1\), not \(n, classes\)"):
        simulate(program(nn.Linear(2, 1), randn(1, 3, 2), (3, 2)), 4)


def test_inputs_of_another_shape_are_refused():
    with pytest.raises(RunError, match=r"an input has shape \(1, 6, 6\), but the model takes \(6,\)"):
        simulate(program(cnn(), shape=(6,)), 4)


def test_an_impossible_batch_is_refused():
    with pytest.raises(RunError, match="the model's owner wants batches of 134217728 inputs"):
        simulate(program(cnn(), batch=1 << 27), 4)
