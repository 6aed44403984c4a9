from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.privacy.private_prediction.conversion import convert_model
from quorate.programs.private_prediction.roles import Offer, private_prediction
from quorate.programs.private_prediction.two_parties import two_party_prediction
from tests.tiny import randn, simulate

MODELS = {
    "logit": (lambda: [nn.Linear(3, 1, bias=False), nn.Flatten(0)], (3,), 0.0),
    "probability": (lambda: [nn.Linear(3, 1), nn.BatchNorm1d(1), nn.Sigmoid(), nn.Flatten(0)], (3,), 0.5),
    "pooled logit": (lambda: [nn.Conv2d(1, 1, 2), nn.BatchNorm2d(1), nn.AvgPool2d(2), nn.Flatten()], (1, 3, 3), 0.0),
    "softmax": (lambda: [nn.Linear(3, 4), nn.BatchNorm1d(4, affine=False), nn.Softmax(1)], (3,), None),
    "a logit for each row": (lambda: [nn.Linear(2, 1), nn.Sigmoid(), nn.Flatten()], (3, 2), None),
    "convolution": (
        lambda: [nn.Conv2d(1, 3, 2, bias=False), nn.BatchNorm2d(3), nn.Flatten(), nn.LogSoftmax(-1)],
        (1, 2, 3),
        None,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_both_protocols_give_the_classes_of_pytorch(name):
    build, shape, threshold = MODELS[name]
    model, x = nn.Sequential(*build()), randn(16, *shape)
    with torch.no_grad():
        for seed, parameter in enumerate(model.parameters(), 1):
            parameter.copy_(randn(*parameter.shape, seed=seed))
        for module in model:
            if getattr(module, "bias", None) is not None:
                module.bias *= 0.02  # so that several classes occur
        for _ in range(20):
            model(x)  # for the running statistics
        outputs = model.eval()(x)
    expected = outputs.argmax(1) if threshold is None else (outputs.flatten() > threshold).long()
    assert len(expected.unique()) > 1
    offer = Offer(model, shape)
    two = simulate(lambda node: two_party_prediction(node, offer if node.rank else x), 2)
    three = simulate(lambda node: private_prediction(node, {0: x, 3: offer}.get(node.rank)), 4)
    assert two[0].classes.tolist() == three[0].classes.tolist() == expected.tolist()
    assert torch.equal(model(x), outputs)


@pytest.mark.parametrize(
    ("modules", "shape"),
    [
        ([nn.Linear(2, 2), nn.Softmax(0)], (2,)),
        ([nn.Linear(2, 1), nn.Softmax(1)], (2,)),
        ([nn.Linear(2, 2), nn.Flatten(0)], (2,)),
        ([nn.Linear(2, 1), nn.Sigmoid(), nn.Sigmoid()], (2,)),
        ([nn.Linear(2, 2), nn.Sigmoid(), nn.Linear(2, 2)], (2,)),
        ([nn.Conv2d(1, 2, 1), nn.Softmax(1), nn.Flatten()], (1, 2, 2)),
        ([nn.Linear(2, 2), nn.BatchNorm1d(2).eval(), nn.Flatten()], (2, 2)),
        ([nn.ReLU(), nn.BatchNorm1d(2).eval()], (2,)),
        ([nn.Linear(2, 2), nn.BatchNorm1d(2)], (2,)),
        ([nn.Linear(2, 2), nn.BatchNorm1d(2, track_running_stats=False).eval()], (2,)),
    ],
)
def test_a_layer_whose_conversion_could_change_classes_is_refused(modules, shape):
    with pytest.raises(RunError, match="can't compute layer 1, "):
        convert_model(nn.Sequential(*modules), shape)
