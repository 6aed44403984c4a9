from __future__ import annotations

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.parties.metrics import pool_within
from quorate.loops.parties.party import Party


def test_one_machine_gets_its_own_metrics():
    assert quorate.pool_metrics({"loss": torch.tensor(0.5)}, accuracy=1, samples=3) == {"loss": 0.5, "accuracy": 1}
    rows = {"loss": torch.tensor([1.0, 8.0]), "accuracy": torch.tensor([True, False])}
    assert quorate.pool_metrics(rows, samples=2, bounds={"loss": (0, 5)}) == {"loss": 4.5, "accuracy": 0.5}


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"samples": 3}, "1 to 32 metrics"),
        ({"samples": -1, "loss": 1}, "held-out rows"),
        ({"samples": 3, "loss": torch.ones(3, 2)}, "one number"),
        ({"samples": 3, "loss": torch.ones(2)}, "`loss` has 2 rows"),
        ({"samples": 3, "loss": 1, "bounds": {"los": (0, 1)}}, "no metric 'los'"),
        ({"samples": 3, "loss": 1, "bounds": {"loss": (1, 0)}}, "lower one first"),
        ({"samples": 3, "loss": 1, "bounds": {"loss": 5}}, "two numbers"),
        ({"samples": 1, "auc": quorate.Auc([1], [0.5]), "bounds": {"auc": (0, 1)}}, "fixed bins"),
        ({"samples": 3, "loss": 1, "maximize": "acc"}, "no metric 'acc'"),
        ({"samples": 3, "loss": 1, "maximize": "loss", "minimize": "loss"}, "only one metric"),
    ],
)
def test_wrong_arguments_are_refused(arguments, text):
    with pytest.raises(QuorateError, match=text):
        quorate.pool_metrics(**arguments)


def test_a_loop_without_samples_is_refused():
    with pool_within(Party(None, None, None, print, print), bool), pytest.raises(QuorateError, match="their own data"):
        quorate.pool_metrics(loss=1, samples=3)
