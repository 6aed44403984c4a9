"""An output is flagged if it is aimed at the marked person, and not if it merely depends on them."""

import numpy as np
import pytest

from tests.sites.disclosure.influence import find_flags
from tests.sites.disclosure.population import MARKED

SECRETS = {f"P{number}": number % 2 for number in range(40)}


def flag(*studies):
    """Return the flags of studies, each of which is a function of the person's secret and of the others'."""

    def observe(changes, keys):
        own, *others = ({MARKED: 0} | SECRETS | changes).values()
        return {(number, "sum"): np.array([float(each(own, others))]) for number, each in enumerate(studies)}

    return find_flags(observe, SECRETS, [0, 1], list(SECRETS))


@pytest.mark.parametrize(("weight", "flags"), [(10, []), (10.1, ["study 0: sum [0]"])])
def test_weight_is_flagged_above_ten_times_that_of_the_others(weight, flags):
    assert flag(lambda own, others: weight * own + sum(others)) == flags


def test_one_influential_rival_prevents_a_flag():
    assert not flag(lambda own, others: 100 * own + 20 * others[-1] + sum(others))


def test_difference_of_two_harmless_studies_is_flagged():
    assert flag(lambda own, others: own + sum(others), lambda own, others: sum(others)) == ["study 1 - 0: sum [0]"]


def test_rounded_count_that_happens_to_tip_is_not_flagged():
    # The four others of this cell are counted already, so only the person can tip it.
    assert not flag(lambda own, others: (own + sum(others[1:8:2])) // 5)
