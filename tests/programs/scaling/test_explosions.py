from __future__ import annotations

import pytest

from quorate.programs.scaling.explosions import Ceiling
from quorate.programs.scaling.rounds import Rounds
from quorate.programs.scaling.rule import Conditions, State
from tests.programs.scaling.rounds import FOREVER, list_decisions, with_clock


def test_changes_that_grow_with_the_users_rate_are_no_instability():
    lengths = [1] * 100 + list(range(1, 11)) + [10] * 10
    scheduled = list_decisions(Conditions(), 0.25, lengths, rates=lengths)[100:]
    assert min(each.boost for each in scheduled) == pytest.approx(4**0.7, rel=0.02)
    unexplained = list_decisions(Conditions(), 0.25, lengths)[100:]
    assert min(each.boost for each in unexplained) < 4**0.7 / 2 + 0.1


@pytest.mark.parametrize("skew", [0.0, 0.5])
def test_an_explosion_halves_the_local_steps(skew):
    *_, before, after = list_decisions(Conditions(Rounds(1, 1, 1, lookahead=0.75), skew=skew), 1.0, [1, 1, 1000])
    assert after.boost * after.stretch == pytest.approx(before.boost * before.stretch / 2)
    assert (before.has_exploded, after.has_exploded) == (False, True)


@pytest.mark.parametrize(("rounds", "growth", "explodes"), [(40, 1.9, False), (40, 2.1, True), (10, 19, False)])
def test_with_a_clock_a_doubled_length_is_an_explosion_once_the_momentum_has_built_up(rounds, growth, explodes):
    conditions = with_clock(4, fragments=1, steps=FOREVER)
    last = list_decisions(conditions, 0.25, [1] * rounds + [growth], state=State(correlation=0))[-1]
    assert last.has_exploded == explodes
    assert last.boost * last.stretch == pytest.approx((4 + 1 / 1.5) / (1 + explodes))


def test_a_halved_rate_is_held_for_four_rounds_and_doubles_in_200_steps():
    halved = Ceiling().halve(6, round_number=10)
    assert [halved.halve(3, each).factor for each in (13, 14)] == [3, 1.5]
    assert halved.recover(100).recover(100).factor == pytest.approx(6)
    assert Ceiling().halve(0.3, 0).factor == 0.25


@pytest.mark.parametrize(("rounds", "growth", "explodes"), [(9, 2.9, False), (9, 3.1, True), (10, 2.1, True)])
def test_the_first_ten_changes_of_a_long_cycle_may_triple(rounds, growth, explodes):
    conditions = with_clock(4, fragments=1, interval=14)
    assert list_decisions(conditions, 0.25, [1] * rounds + [growth])[-1].has_exploded == explodes


@pytest.mark.parametrize("warms_up", [False, True])
def test_the_growth_of_an_optimizers_own_warm_up_is_no_explosion(warms_up):
    lengths = [0.9 ** (-step / 2) for step in range(100)]  # of RMSprop whose mean squares begin far too large
    last = list_decisions(with_clock(4, fragments=1, warms_up=warms_up), 0.25, lengths)[-1]
    assert last.has_exploded != warms_up
