"""True values count only once an operator has been asked about them, and has agreed."""

from types import SimpleNamespace

import pytest

from quorate.sites.disclosure.overlaps.guard import Held, OverlapChecks, OverlapGuard
from quorate.sites.disclosure.refusals import FIXED_TEXT, NEEDS_TRUE_VALUES, appears_to_wait
from quorate.sites.disclosure.requests.questions import review_request
from quorate.sites.disclosure.requests.true_values import TITLE, describe_true_values
from quorate.sites.disclosure.training.update_rules import asks_for_true_rows, find_model_violations
from quorate.sites.home.approval import Overlap
from quorate.sites.home.rules import RuleBroken
from tests.sites.site.requests import (
    LOCAL_NOISE,
    REGRESSION,
    TRAINING,
    TRUE_ROWS,
    make_planned_recipe,
    make_recipe,
    offer,
)
from tests.sites.site.ward_site import make_rules

ASK = make_rules(approve="ask")
BUDGET = make_rules(approve="ask", epsilon_total=2.0)


def make_guard(site, training, recipe=None, rules=ASK, digest="1"):
    data = SimpleNamespace(files={"ward.csv": digest, "other.csv": "0"})
    return OverlapGuard(site, rules, training, recipe or make_recipe(program=REGRESSION), data)


def decide(site, training, refuse=False):
    site.save(training)
    return site.decide(training.id, refuse, who="Ada")


@pytest.mark.parametrize(
    ("more", "program", "topics"),
    [("", TRAINING, ["histograms"]), (TRUE_ROWS, TRAINING, ["updates"]), ("", REGRESSION, ["medians", "histograms"])],
    ids=["metrics", "true rows", "regression"],
)
def test_the_question_names_what_can_leave(more, program, topics):
    question = describe_true_values(make_recipe(more, program), ASK)
    assert [each for each in ("updates", "medians", "histograms") if each in question] == topics


@pytest.mark.parametrize("rules", [BUDGET, make_rules(approve="ask", min_cell=1)])
def test_an_approval_without_the_question_does_not_cover_true_values(tmp_path, rules):
    site, training = offer(tmp_path, true_values="asked")  # under earlier rules
    assert review_request(site, rules, training, make_recipe())
    assert not make_guard(site, decide(site, training)).has_true_values()


def test_a_budget_or_a_gate_without_a_home_refuses_true_values(tmp_path):
    for guard in (make_guard(*offer(tmp_path, true_values="approved"), rules=BUDGET), OverlapChecks()):
        with pytest.raises(RuleBroken) as refused:
            guard.require_true_values()
        assert refused.type is RuleBroken


def test_true_rows_need_an_approval_only_where_the_site_would_change_rows():
    assert asks_for_true_rows(make_recipe(TRUE_ROWS), make_rules(min_cell=2))
    assert not asks_for_true_rows(make_recipe(TRUE_ROWS), make_rules(min_cell=1))
    assert not asks_for_true_rows(make_recipe(f"{TRUE_ROWS}\n{LOCAL_NOISE}"), BUDGET)


def test_a_budget_refuses_true_rows_without_local_noise():
    assert "`true_rows` needs noise" in next(find_model_violations(make_recipe(TRUE_ROWS), BUDGET))
    assert not list(find_model_violations(make_recipe(TRUE_ROWS), ASK))
    assert not list(find_model_violations(make_recipe(), BUDGET))


def test_even_an_unattended_site_asks_for_true_rows_and_can_withdraw_them(tmp_path):
    site, training = offer(tmp_path)
    assert review_request(site, make_rules(), training, make_recipe(TRUE_ROWS))
    assert training.request[TITLE] in training.warning
    assert not make_guard(site, training).has_true_values()

    training = decide(site, training)
    make_guard(site, training).require_true_values()
    assert decide(site, training, refuse=True).true_values == "asked"


@pytest.mark.parametrize("has_refused", [False, True])
def test_a_plan_covers_true_values_unless_they_were_refused_before(tmp_path, has_refused):
    offer(tmp_path, true_values="refused" if has_refused else "")
    recipe = make_planned_recipe()
    site, training = offer(tmp_path)
    review_request(site, ASK, training, recipe)
    assert not make_guard(site, training, recipe).has_true_values()
    decide(site, training)

    _, later = offer(tmp_path)
    assert make_guard(site, later, recipe).has_true_values() != has_refused
    assert (TITLE in later.request) != has_refused


@pytest.mark.parametrize(
    ("program", "expected"), [(TRAINING, "asked"), (REGRESSION, "refused")], ids=["training", "regression"]
)
def test_after_a_refusal_only_trainings_include_the_question(tmp_path, program, expected):
    site, training = offer(tmp_path, true_values="refused")
    review_request(site, ASK, training, make_recipe(program=program))
    assert training.true_values == expected


def test_the_approval_of_a_held_study_covers_the_same_recipe_on_the_same_files(tmp_path):
    site, training = offer(tmp_path)
    with pytest.raises(Held, match="stands out") as held:
        make_guard(site, training).require_true_values()
    assert training.request[TITLE] in held.value.hint
    training.overlap = held.value.overlap
    decide(site, training)

    assert make_guard(*offer(tmp_path)).has_true_values()
    assert not make_guard(*offer(tmp_path), digest="2").has_true_values()
    assert not make_guard(*offer(tmp_path, "seed = 1")).has_true_values()


@pytest.mark.parametrize(("covers", "expected"), [((TITLE,), "refused"), ((TITLE, "rows"), "")])
def test_a_refusal_is_of_true_values_only_if_nothing_else_was_asked(tmp_path, covers, expected):
    training = decide(*offer(tmp_path, overlap=Overlap(recipe="", files={}, covers=covers)), refuse=True)
    assert training.true_values == expected
    assert ("`rows`" in training.why) == bool(expected)


@pytest.mark.parametrize(
    ("earlier", "own", "rules", "is_asked"),
    [("", "", ASK, True), ("refused", "", ASK, False), ("", "approved", ASK, False), ("", "", BUDGET, False)],
)
def test_a_similar_study_also_asks_for_true_values_if_they_are_undecided(tmp_path, earlier, own, rules, is_asked):
    offer(tmp_path, true_values=earlier)
    guard = make_guard(*offer(tmp_path, true_values=own), rules=rules)
    with pytest.raises(Held) as held:
        guard._hold([SimpleNamespace(text="another filter", covers={"rows"})])
    assert held.value.problem == FIXED_TEXT
    assert held.value.overlap.covers == ((TITLE, "rows") if is_asked else ("rows",))


def test_a_study_that_needs_true_values_waits_for_them_even_after_a_refusal(tmp_path):
    offer(tmp_path, true_values="refused")
    site, training = offer(tmp_path, state="refused", decided_by="rules", why=NEEDS_TRUE_VALUES)
    assert not appears_to_wait(site, ASK, training)
    with pytest.raises(Held) as held:
        make_guard(site, training).require_true_values()
    training.overlap = held.value.overlap
    assert training.overlap.covers == (TITLE,)
    assert appears_to_wait(site, ASK, training)


def test_a_refusal_keeps_the_operators_own_reason(tmp_path):
    site, training = offer(tmp_path, overlap=Overlap(recipe="", files={}, covers=(TITLE,)))
    assert site.decide(training.id, True, why="not this year", who="Ada").why == "not this year"
    assert site.decide(training.id, True, who="Ada").true_values == "refused"
