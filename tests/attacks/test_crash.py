from __future__ import annotations

import pytest
import torch

from quorate.attacks.crash import Crash
from quorate.core.errors import RecipeError
from tests.attacks.lab import one, views


def test_sends_nothing_from_its_step_on():
    for step in range(10):
        forged = Crash(step=4).forge(one(step=step))
        assert (forged is None) == (step >= 4)
        assert forged is None or torch.equal(forged, one().own)


@pytest.mark.integration
def test_updates_are_missing_with_the_given_probability():
    missing = [[Crash(probability=0.3).forge(view) is None for view in views(step=step)] for step in range(600)]
    shares = torch.tensor(missing).double().mean(dim=0)
    assert shares.tolist() == pytest.approx([0.3, 0.3], abs=0.06)
    together = sum(all(both) for both in missing) / len(missing)
    assert together == pytest.approx(0.09, abs=0.05)


def test_a_missing_update_is_missing_for_all_peers():
    for step in range(20):
        view = one(step=step)
        attack = Crash(probability=0.5)
        assert {attack.forge_for(view, peer) is None for peer in range(5)} == {attack.forge(view) is None}


@pytest.mark.parametrize(
    ("wrong", "hint"),
    [
        ({"step": -1}, "step = 0"),
        ({"probability": 0.0}, "probability = 1.0"),
        ({"probability": 1.1}, "probability = 1.0"),
    ],
)
def test_refuses_settings_out_of_range(wrong, hint):
    with pytest.raises(RecipeError, match=rf"^crash .*\nhint: {hint}$"):
        Crash(**wrong)
