"""Classes are the model's; a server's view doesn't depend on the input, the client's only on the class."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError, RunError
from quorate.privacy.private_prediction import layers, protocol
from quorate.privacy.private_prediction.shares import Stream
from tests.privacy.private_prediction.servers import Servers, key
from tests.tiny import cnn, randn

IMAGES = randn(96, 1, 6, 6, seed=2)


def predicted(model, x, seed=0):
    """Return classes, both servers' answers, and the servers with what they have received."""
    owners = []
    servers = Servers(
        lambda dealer: owners.extend(protocol.share_weights(dealer, layers.extract_layers(model, owner=True))), seed
    )
    weights = servers.dealt
    public = layers.extract_layers(model, owner=False)
    prepared = [protocol.take_weights(holder, public) for holder in servers.holders]
    servers.deal(lambda dealer: protocol.deal(dealer, owners, x.shape, Stream(key("client", seed))))
    protocol.require_inputs(x)
    masked = protocol.masked_inputs(x, Stream(key("client", seed)))
    answers = servers.run(lambda holder: protocol.evaluate(holder, prepared[holder.server], masked))
    dealt = torch.cat([weights, servers.dealt])
    return protocol.reconstruct_classes(*answers, len(x)), answers, [masked, dealt, *servers.received]


@pytest.mark.parametrize("count", [1, 8, 96])
def test_classes_are_those_of_the_model(count):
    model = cnn()
    with torch.no_grad():
        outputs = model(IMAGES[:count]).topk(2).values
        clear = outputs[:, 0] - outputs[:, 1] > 1e-3
        assert clear.float().mean() > 0.9
        assert torch.equal(predicted(model, IMAGES[:count])[0][clear], model(IMAGES[:count]).argmax(1)[clear])


def test_equal_outputs_give_one_of_the_classes():
    model = nn.Sequential(nn.Linear(4, 3))
    nn.init.zeros_(model[0].weight)
    nn.init.zeros_(model[0].bias)
    assert predicted(model, randn(8, 4))[0].max() < 3


def deviation(content):
    """Return how many standard deviations the chi-squared statistic of bytes is above that of uniform ones."""
    counts = torch.bincount(content.contiguous().view(-1).view(torch.uint8).int(), minlength=256).double()
    expected = counts.sum() / 256
    return float((((counts - expected) ** 2 / expected).sum() - 255) / 510**0.5)


@pytest.mark.integration
@pytest.mark.parametrize("x", [torch.zeros(96, 1, 6, 6), 100 * IMAGES.abs()], ids=["zeros", "large"])
def test_a_server_receives_uniformly_random_bytes_whatever_the_input_is(x):
    _, _, (masked, dealt, *received) = predicted(cnn(), x)
    assert deviation(masked) < 5
    assert deviation(dealt) < 5
    for messages in received:
        assert len(messages) > 10
        for other, own in messages:
            joined = other + own if other.dtype == torch.int64 else other ^ own
            assert deviation(other) < 5
            assert deviation(joined) < 5


def test_the_test_of_uniformity_finds_what_is_not_masked():
    assert deviation(torch.zeros(96 * 36, dtype=torch.int64)) > 1000
    assert deviation(Stream(key("any")).read((1000,), torch.int64) >> 8) > 100


def test_each_answer_share_alone_looks_random():
    """The client learns the exclusive or, which is the class alone."""
    model, x = cnn(), IMAGES[:1].expand(96, -1, -1, -1)
    for answer in predicted(model, x)[1]:
        assert 0.35 < torch.tensor([bin(byte).count("1") for byte in answer.tolist()]).double().mean() / 8 < 0.65
        assert len(set(answer.tolist())) > 20


@pytest.mark.parametrize(
    ("x", "problem"),
    [
        (torch.empty(0, 4), "there are no inputs"),
        (torch.tensor([[1.0, torch.nan]]), "an input is nan"),
        (torch.tensor([[1.0, 5000.0]]), "an input is 5000, and private prediction takes numbers below 4096"),
    ],
)
def test_inputs_that_do_not_fit_are_refused(x, problem):
    with pytest.raises(DataError, match=problem):
        protocol.require_inputs(x)


def test_answers_that_name_no_class_are_refused():
    zeros = torch.zeros(3, dtype=torch.uint8)
    for first, second in ((zeros, zeros), (zeros, zeros[:2]), (zeros[:0], zeros[:0])):
        with pytest.raises(RunError, match="do not combine to exactly one class"):
            protocol.reconstruct_classes(first, second, 8)
