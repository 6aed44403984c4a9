from __future__ import annotations

import pytest

from quorate.programs.scaling.measure import Measured
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import Conditions, State, assume_boost, decide
from tests.programs.scaling.rounds import follow


@pytest.mark.parametrize(("has_fixed_length", "boost"), [(False, 4**0.7), (True, 2)])
def test_the_boost_is_a_power_of_the_inverse_agreement(has_fixed_length, boost):
    found = decide(State(agreement=0.25), Conditions(has_fixed_length=has_fixed_length))
    assert (found.boost, found.worth) == pytest.approx((boost, 0))


def test_the_agreement_is_a_moving_average_over_steps():
    measurements = [Measured(1.0, 1.0)] * 8 + [Measured(0.4, 1.0), Measured(1.0, square=0.0)]
    assert follow(Conditions(Rounds(2, 3)), measurements).agreement == pytest.approx(0.4 + 0.6 * 0.95**3)


def test_a_sudden_agreement_counts_half():
    state = follow(Conditions(), [Measured(0.9, 1.0)], State(agreement=0.3, rounds=100))
    assert state.agreement == pytest.approx(0.6)


def test_an_assumed_boost_is_kept_up_to_the_limit():
    conditions = Conditions(largest=2.0)
    for assumed, boost in ((0.5, 0.5), (1.7, 1.7), (3.0, 2.0)):
        assert decide(assume_boost(assumed, conditions), conditions).boost == pytest.approx(boost)


def test_local_steps_get_only_a_part_of_a_large_boost():
    conditions = Conditions(Rounds(2, 1, 1, lookahead=1.0))
    found = decide(assume_boost(4.0, conditions), conditions)
    assert found.boost * found.stretch == pytest.approx(1.5 * 10 / 2**2)
