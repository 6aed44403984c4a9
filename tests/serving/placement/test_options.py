"""An option knows which units get their input from another tier."""

from __future__ import annotations

import pytest

from quorate.serving.placement.forecast import Forecast
from quorate.serving.placement.options import Option


@pytest.mark.parametrize(("places", "sent"), [((0, 0, 2), (2,)), ((1, 1, 2), (0, 2)), ((0, 0, 0), ())])
def test_sent_activations_are_those_that_cross_a_tier_boundary(places, sent):
    assert Option(places, None, Forecast(1.0, 0.0, 1.0, None)).sent == sent
