from __future__ import annotations

import pytest
import torch

from quorate.attacks.free_rider import FreeRider
from quorate.core.errors import RecipeError
from tests.attacks.malicious_client import MALICIOUS, federation


def test_sends_the_scaled_mean_model_change_since_its_last_round():
    clients = federation(FreeRider(2.0))
    before = clients.parameters.clone()
    assert not clients.round()[MALICIOUS].message("update")[0].any()
    clients.round([0, 1])  # without the free rider
    now = clients.parameters.clone()
    forged = clients.round()[MALICIOUS].message("update")[0]
    assert forged.any()
    torch.testing.assert_close(forged, 2.0 * (before - now) / 2)


def test_refuses_a_scale_that_is_not_finite():
    with pytest.raises(RecipeError, match=r"^free_rider needs a finite scale, got nan\nhint: scale = 1.0$"):
        FreeRider(float("nan"))
