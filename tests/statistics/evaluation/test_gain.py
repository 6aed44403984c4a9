"""The verdict on the difference between two models."""

import pytest

from quorate.statistics.evaluation.gain import judge
from quorate.statistics.results import Estimate


@pytest.mark.parametrize(("measure", "upper", "verdict"), [("auc", 1.0, "better"), ("rmse", 1.3, "worse")])
def test_an_interval_ends_at_the_largest_possible_difference(measure, upper, verdict):
    gain = judge(measure, Estimate(value=0.8, lower=0.3, upper=1.3))
    assert (gain.difference.lower, gain.difference.upper, gain.verdict) == (0.3, upper, verdict)
