from __future__ import annotations

import pytest
import torch

from quorate.attacks.fewer_steps import FewerSteps
from quorate.core.errors import RecipeError
from tests.attacks.malicious_client import MALICIOUS, federation


@pytest.mark.integration
def test_sends_the_update_of_an_honest_client_with_fewer_steps_and_reports_all():
    steps = int(federation(None).round()[MALICIOUS].numbers["steps"])
    fewer = -(-steps // 4)
    forged = federation(FewerSteps(0.25)).round()[MALICIOUS]
    short = federation(None).round(steps={0: steps, 1: steps, 2: steps, MALICIOUS: fewer})[MALICIOUS]
    assert torch.equal(forged.message("update")[0], short.message("update")[0])
    assert (forged.numbers["steps"], short.numbers["steps"]) == (steps, fewer)


@pytest.mark.parametrize("share", [0.0, 1.0, -0.5, float("nan")])
def test_refuses_shares_out_of_range(share):
    with pytest.raises(RecipeError, match=r"^fewer_steps needs a share .*\nhint: share = 0.1$"):
        FewerSteps(share)
