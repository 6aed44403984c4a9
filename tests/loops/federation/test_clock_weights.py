"""The weights of a round whose scripts use `split_work`."""

from types import SimpleNamespace

import pytest

from quorate.programs.rounds.messages import Pace
from quorate.programs.rounds.rates import Rates, Round


def test_equally_fast_workers_count_by_their_batch_sizes():
    method = SimpleNamespace(is_robust=False, has_fixed_length=True, weighting="samples", max_gain=None)
    method.summed = False
    pace = Pace(period=4, fragments=1, adaptive_rate=True)
    record = SimpleNamespace(workers=[0, 1], scripts=SimpleNamespace(clock=True), pace=pace, step=0)
    empty = Round(**dict.fromkeys(Round._fields))
    given = empty._replace(weights={0: 32.0, 1: 96.0}, speeds={0: 1.0, 1: 1.0})
    assert Rates(method, record, None).weigh(given, {}).weights == pytest.approx({0: 0.25, 1: 0.75})
