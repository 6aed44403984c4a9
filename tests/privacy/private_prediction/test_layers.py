from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.privacy.private_prediction import layers, protocol
from quorate.privacy.private_prediction.ring import decode, encode
from tests.privacy.private_prediction.servers import Servers
from tests.tiny import randn

IMAGES = randn(3, 2, 7, 8, seed=1)


@pytest.mark.parametrize(
    ("module", "x"),
    [
        (nn.Linear(9, 4), randn(5, 9)),
        (nn.Linear(9, 4, bias=False), randn(5, 9)),
        (nn.Conv2d(2, 4, (3, 2), stride=(2, 1), padding=(0, 1)), IMAGES),
        (nn.ReLU(), IMAGES),
        (nn.MaxPool2d(2), IMAGES),
        (nn.MaxPool2d((3, 2), stride=1), IMAGES),
        (nn.AvgPool2d(3, stride=2), IMAGES),
    ],
    ids=str,
)
def test_outputs_are_those_of_the_module(module, x):
    owners, publics = [], []
    servers = Servers(
        lambda dealer: owners.extend(protocol.share_weights(dealer, layers.extract_layers(module, owner=True)))
    )
    publics = [protocol.take_weights(holder, layers.extract_layers(module, owner=False)) for holder in servers.holders]
    masks = []

    def deal(dealer):
        masks.append(dealer.mask(x.shape))
        return owners[0].deal(dealer, masks[0])

    shape = servers.deal(deal)
    masked = encode(x) + masks[0]
    one, other = servers.run(lambda holder: publics[holder.server][0].evaluate(holder, masked, holder.mask(x.shape)))
    with torch.no_grad():
        expected = module(x)
    assert one.shape == other.shape == shape == expected.shape
    assert (decode(one + other) - expected).abs().max() < 2e-4


def test_a_maximum_is_taken_before_a_relu():
    found = layers.extract_layers(
        nn.Sequential(nn.Sequential(nn.ReLU(), nn.MaxPool2d(2)), nn.Flatten(), nn.Dropout()), owner=True
    )
    assert [type(layer) for layer in found] == [layers.MaxPool, layers.ReLU, layers.Flatten]


def test_non_owner_gets_layer_shapes_without_weights():
    (public,) = layers.extract_layers(nn.Linear(3, 2), owner=False)
    assert public == layers.Weights(3, 2)


@pytest.mark.parametrize(
    "module",
    [
        nn.Tanh(),
        nn.Conv2d(2, 2, 3, groups=2),
        nn.Conv2d(2, 2, 3, dilation=2),
        nn.Conv2d(2, 2, 3, padding="same"),
        nn.MaxPool2d(3, padding=1),
        nn.AvgPool2d(2, ceil_mode=True),
        nn.Flatten(2),
    ],
    ids=str,
)
def test_other_layers_are_refused_by_name(module):
    with pytest.raises(RunError, match=r"can't compute layer 1\.0, ") as refused:
        layers.extract_layers(nn.Sequential(nn.ReLU(), nn.Sequential(module)), owner=False)
    assert str(module) in refused.value.problem
