"""A guessed loss is the one that a user of PyTorch would write; doubtful cases are refused."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.runs.recipe.guessed_loss import guess_loss
from quorate.tasks import Data

X = torch.linspace(-1, 1, 24).reshape(6, 4)
CLASSES, BITS, NUMBERS = torch.arange(6) % 3, torch.arange(6) % 2, torch.linspace(0, 5, 6)
LOGISTIC = functional.binary_cross_entropy_with_logits


def model_of(outputs, *last):
    return nn.Sequential(nn.Linear(4, outputs), *last)


@pytest.mark.parametrize(
    ("outputs", "last", "y", "expected"),
    [
        (3, [], CLASSES, lambda out: functional.cross_entropy(out, CLASSES)),
        (3, [], CLASSES.int()[:, None], lambda out: functional.cross_entropy(out, CLASSES)),
        (3, [], functional.one_hot(CLASSES), lambda out: functional.cross_entropy(out, CLASSES)),
        (3, [nn.LogSoftmax(1)], CLASSES, lambda out: functional.nll_loss(out, CLASSES)),
        (1, [], BITS, lambda out: LOGISTIC(out[:, 0], BITS.float())),
        (4, [], (X > 0).float(), lambda out: LOGISTIC(out, (X > 0).float())),
        (1, [nn.Sigmoid(), nn.Flatten(0)], BITS, lambda out: functional.binary_cross_entropy(out, BITS.float())),
        (1, [], NUMBERS, lambda out: functional.mse_loss(out[:, 0], NUMBERS)),
        (4, [], X, lambda out: functional.mse_loss(out, X)),
    ],
)
def test_the_loss_follows_from_outputs_and_targets(outputs, last, y, expected):
    model = model_of(outputs, *last)
    torch.testing.assert_close(guess_loss(model, Data(X, y)).function(model(X), y), expected(model(X)))


@pytest.mark.parametrize(
    ("outputs", "last", "x", "y", "message"),
    [
        (3, [nn.Softmax(1)], X, CLASSES, "ends with a softmax"),
        (3, [], X, CLASSES + 1, "range from 1 to 3, but the model has 3 outputs"),
        (1, [], X, CLASSES, "loss=torch.nn.CrossEntropyLoss"),
        (3, [], X, NUMBERS, "can't be guessed"),
        (3, [], X.double(), CLASSES, r"x.float\(\)"),
    ],
)
def test_a_doubtful_case_is_refused(outputs, last, x, y, message):
    with pytest.raises(QuorateError, match=message):
        guess_loss(model_of(outputs, *last), Data(x, y))
