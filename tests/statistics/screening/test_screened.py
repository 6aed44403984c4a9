"""A site with rules does not take the server's word for the result of a screening."""

from dataclasses import replace

import numpy as np
import pytest

from quorate.core.errors import Forbidden
from quorate.federated.statistics.messages import Reason
from quorate.privacy.secure_aggregation import Refused
from quorate.sites.disclosure.requests.content_rules import find_support, judge_support
from quorate.sites.home.rules import Rules
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.screening.procedure import screen
from tests.statistics.screening.wards import RULES, Wards


@pytest.fixture
def wards():
    wards = Wards()
    wards.set_pilots([0])
    wards.screen()
    return wards


def judge(wards, name="screened.regression.moments", screening=None, rules=(), **arguments):
    screening = screening or wards.screening
    arguments |= {"screened.recoding": screening.recoding.encode(), "screened.proof": np.array(screening.proof)}
    support = find_support(wards.statistics[name].compute(wards.sites[0], arguments))
    return judge_support(support, Rules(tasks=("table",), **dict(rules)))


def ask(wards, name, **arguments):
    statistic = wards.statistics[name]
    zeros = {key: np.zeros(shape) for key, shape in statistic.argument_shapes.items()}
    return statistic.compute(wards.sites[0], zeros | arguments)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["screened.regression.moments", "screened.cohort.sums"])
def test_a_proof_holds_only_for_the_recoding_that_has_passed(wards, name):
    unmerged = Recoding.begin(wards.scope.schema, RULES)
    assert judge(wards, name, replace(wards.screening, recoding=unmerged)) == Reason.UNSCREENED
    assert judge(wards, name, replace(wards.screening, proof=(0.0, 0.0))) == Reason.UNSCREENED
    assert judge(wards, name) is None


@pytest.mark.integration
def test_a_run_has_one_recoding(wards):
    stricter = wards.run(screen(wards.scope, 6))
    assert judge(wards, screening=stricter) is None
    assert judge(wards) == Reason.UNSCREENED


@pytest.mark.integration
def test_without_a_screening_a_site_with_rules_sends_no_sums():
    ordinary = Wards()
    ordinary.age = ordinary.age.clip(40, 80)
    ordinary.dose = ordinary.dose.clip(3, 7)
    ordinary.screen()
    assert judge(ordinary, "regression.moments") == Reason.UNSCREENED


@pytest.mark.parametrize(
    ("name", "limits"),
    [("screening.counts.0", RULES), ("screening.tests.1", RULES), ("screening.tests.0", replace(RULES, min_cell=2))],
)
def test_open_counts_early_pairs_and_lower_limits_are_refused(wards, name, limits):
    with pytest.raises(Forbidden):
        ask(wards, name, recoding=Recoding.begin(wards.scope.schema, limits).encode())


@pytest.mark.integration
def test_the_key_is_not_encrypted_for_an_offer_of_the_server(wards):
    impostor = Wards()
    impostor.screen()
    sites = [*wards.sites[:2], impostor.sites[2]]
    offers = [wards.statistics["screening.limits"].compute(site, {}).own["offer"] for site in sites]
    with pytest.raises(Refused, match="client 2"):
        ask(wards, "screening.key", offers=np.array(offers))


@pytest.mark.integration
@pytest.mark.parametrize(("slope", "reason"), [(0.05, None), (50.0, Reason.MIN_CELL)])
def test_coefficients_that_leave_the_hessian_to_one_person_get_no_answer(wards, slope, reason):
    coefficients = np.zeros((1, wards.scope.design.width))
    coefficients[0, :2] = -slope * wards.age.max(), slope
    assert judge(wards, "screened.regression.derivatives", coefficients=coefficients, is_wanted=np.ones(1)) == reason


@pytest.mark.integration
@pytest.mark.parametrize(("per_term", "reason"), [(16, None), (17, Reason.ROWS_PER_TERM)])
def test_terms_are_counted_after_merging(wards, per_term, reason):
    assert judge(wards, rules={"people_per_term": per_term}) == reason  # 80 people, 5 terms
