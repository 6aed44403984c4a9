"""A curious analyst learns no patient's secret from sites with default rules; `analyst.py` runs more cases."""

import pytest

from tests.sites.disclosure.analyst import VARIATIONS, Case

pytestmark = pytest.mark.integration

FIRST_SEEDS = (0, 8, 24, 48, 52, 72)
"""Groups of cases with a pair of categories, a model's weights, curves, missing values, and a filter for one person."""


def test_analyst_never_succeeds_although_many_studies_finish():
    results = {seed: Case(seed).play() for first in FIRST_SEEDS for seed in range(first, first + VARIATIONS)}
    assert not {seed: each.successes for seed, each in results.items() if each.successes}
    states = [[state for state, _ in each.endings] for each in results.values()]
    assert sum(first == "finished" for first, _ in states) >= 0.75 * len(states)
    assert states.count(["finished", "finished"]) >= 0.25 * len(states)


@pytest.mark.parametrize(
    "seed", [360, 661, 1498, 1988], ids=["only dose", "regrouped pilot", "clipped columns", "outlier in a fold"]
)
def test_analyst_does_not_succeed_where_two_guards_meet(seed):
    assert not Case(seed).play().successes


@pytest.mark.parametrize(
    ("seed", "solvers"),
    [
        (0, {"weighted cells", "differences between studies"}),
        (11, {"weights", "agreement bins"}),
        (12, {"single entries", "combinations", "differences within a study", "calibration cells"}),
        (24, {"survival slots"}),
        (57, {"prediction bins"}),
        (418, {"regrouped categories"}),
    ],
)
def test_solvers_succeed_if_the_rules_switch_the_guards_off(seed, solvers):
    assert solvers <= Case(seed, is_guarded=False).play().successes.keys()
