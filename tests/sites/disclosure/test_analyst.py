"""A curious analyst learns no patient's secret from sites with default rules; `analyst.py` runs more cases."""

import pytest

from tests.sites.disclosure.analyst import VARIATIONS, Case, Group

pytestmark = pytest.mark.integration


def make_case(route, group, seed=None, is_guarded=True):
    """Return a case that stays the same when the recipe gets a new key."""
    return Case(Group(group, route, is_guarded, has_any_keys=False), group * VARIATIONS if seed is None else seed)


@pytest.mark.slow
@pytest.mark.parametrize(("route", "number"), [("Columns", 2), ("Columns", 5), ("Plans", 18)])
def test_analyst_with_any_keys_finds_nothing_although_studies_finish(route, number):
    group = Group(number, route)
    results = [Case(group, seed).play() for seed in range(3)]
    assert not [each for each in results if each.successes or each.flags]
    assert any(state == "finished" for each in results for state, _ in each.endings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "group"),
    [("Decimals", 0), ("Weights", 4), ("Refusals", 2), ("Spells", 1), ("BlankIds", 1), ("Criteria", 1), ("Risks", 1)],
)
def test_read_outs_of_release_0_5_are_closed(route, group):
    assert not make_case(route, group).solve()


@pytest.mark.slow
@pytest.mark.parametrize("is_guarded", [True, False])
def test_higher_moments_give_the_oldest_persons_value_only_without_the_guards(is_guarded):
    assert bool(make_case("Moments", 3, is_guarded=is_guarded).solve()) != is_guarded


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [360, 661, 1498, 1988], ids=["only dose", "regrouped pilot", "clipped columns", "outlier in a fold"]
)
def test_analyst_does_not_succeed_where_two_guards_meet(seed):
    assert not make_case("Columns", seed // 4, seed).solve()


@pytest.mark.slow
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
    assert solvers <= make_case("Columns", seed // 4, seed, is_guarded=False).solve().keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "group", "solvers", "output"),
    [
        ("Decimals", 0, {"decimals", "combinations of terms"}, "gradient"),
        ("Weights", 4, {"offsets and row weights"}, "pearson"),
    ],
)
def test_formula_is_solved_and_flagged_if_the_guards_are_off(route, group, solvers, output):
    case = make_case(route, group, is_guarded=False)
    assert solvers <= case.solve().keys()
    assert any(output in flag for flag in case.find_flags())
