from __future__ import annotations

import pytest
import torch

from quorate.attacks.replay import Replay
from quorate.core.errors import RecipeError
from tests.attacks.malicious_client import MALICIOUS, federation


@pytest.mark.integration
def test_is_honest_once_and_then_sends_the_same_update_times_the_scale():
    clients, honest = federation(Replay(0.5)), federation(None).round()[MALICIOUS]
    first, second, third = (clients.round()[MALICIOUS] for _ in range(3))
    assert torch.equal(first.message("update")[0], honest.message("update")[0])
    for later in (second, third):
        assert torch.equal(later.message("update")[0], 0.5 * first.message("update")[0])
        assert later.numbers == first.numbers == honest.numbers


def test_refuses_a_scale_that_is_not_finite():
    with pytest.raises(RecipeError, match=r"^replay needs a finite scale, got inf\nhint: scale = 1.0$"):
        Replay(float("inf"))
