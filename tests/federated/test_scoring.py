"""The weighted mean by which clients score a model."""

import math

import pytest

from quorate.exchange.exchange import Exchange
from quorate.federated.scoring import Scoring, encode_mean
from quorate.federated.statistics.messages import Sums


@pytest.mark.parametrize(("other", "mean"), [(3.0, 2.5), (None, 1.0), (math.nan, math.nan), (math.inf, math.nan)])
def test_one_diverged_client_leaves_the_model_without_a_score(other, mean):
    scoring = Scoring(Sums.from_exchange(Exchange(), 2))
    total = encode_mean(1.0, 10) + encode_mean(other, 30)
    assert scoring.compute_metric(total) == pytest.approx(mean, nan_ok=True)
