import math

import pytest
import torch

from quorate.privacy.differential.clipping import AdaptiveClipping, clip_factor, joint_norm
from quorate.privacy.differential.randomness import keyed_stream


def test_all_tensors_of_an_update_are_clipped_together():
    update = [torch.full((4,), 3.0), torch.full((1,), 8.0)]
    assert joint_norm(update) == pytest.approx(10)
    factor = clip_factor(joint_norm(update), 5.0)
    assert joint_norm([factor * each for each in update]) == pytest.approx(5)
    assert clip_factor(4.0, 5.0) == 1


def test_the_clipping_norm_approaches_the_quantile():
    norms, random = torch.linspace(0, 10, 1000), keyed_stream(bytes(32))
    clipping, norm = AdaptiveClipping(0.7, 1.0, 1000), 0.1
    for _ in range(100):
        norm = clipping.next(norm, int((norms <= norm).sum()), len(norms), random)
    assert norm == pytest.approx(7, rel=0.05)


@pytest.mark.parametrize("clients", [5, 1000])
def test_count_and_sum_together_cost_what_the_round_may(clients):
    """The count changes by 1/2 at most if a client is missing."""
    clipping = AdaptiveClipping(0.5, 1.3, clients)
    together = clipping.sum_multiplier**-2 + (clipping.count_deviation / 0.5) ** -2
    assert together == pytest.approx(1.3**-2)
    assert math.isfinite(clipping.sum_multiplier)
    assert AdaptiveClipping(0.5, 0.0, clients).sum_multiplier == 0
