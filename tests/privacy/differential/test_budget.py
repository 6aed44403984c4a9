import pytest

from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.budget import Budget, BudgetSpent
from quorate.privacy.differential.ledger import Charge, Ledger

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")


def rounds_until_the_end(budget, charges_of):
    for round in range(budget.rounds):
        try:
            budget.charge(round, 0, charges_of(round))
        except BudgetSpent as error:
            return round, error
    return budget.rounds, None


@pytest.mark.slow
@pytest.mark.parametrize("release", [Release(2.0, "poisson", 10, 100), Release(4.0, "fixed", 10, 100)])
def test_a_run_ends_before_the_limit_is_passed(tmp_path, release):
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", ("a", "b"), 1000, 1e-5, 2.0)
        count, error = rounds_until_the_end(budget, lambda round: [Charge(release)])
        assert epsilon({release: count}, 1e-5) <= 2.0 < epsilon({release: count + 1}, 1e-5)
        assert budget.epsilon() == epsilon({release: count}, 1e-5)
        assert error.problem.startswith("client `a` has spent epsilon = ")
        assert "max_epsilon" in error.hint
    with Ledger(tmp_path / "ledger") as ledger:  # what an earlier run has spent is missing in the next one
        assert rounds_until_the_end(Budget(ledger, "next", "b", 10, 1e-5, 2.0), lambda round: [Charge(release)])[0] == 0


def test_the_client_that_has_spent_most_is_named(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", "abc", 100, 1e-5, 2.0)
        clients = [("a", "b"), ("b", "c")]
        count, error = rounds_until_the_end(budget, lambda round: [Charge(Release(6.0), clients[round % 2])])
        assert epsilon({Release(6.0): count}, 1e-5) <= 2.0 < epsilon({Release(6.0): count + 1}, 1e-5)
        assert error.problem.startswith("client `b`")


@pytest.mark.integration
def test_examples_have_a_budget_of_their_own(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", "ab", 100, 1e-5, 2.0)
        large, small = Release(1.0, "poisson", 10, 1000), Release(1.0, "poisson", 10, 100)
        charges = [Charge(large, ("a",), 5, unit="example"), Charge(small, ("b",), 5, unit="example")]
        count, error = rounds_until_the_end(budget, lambda round: charges)
        assert epsilon({small: 5 * count}, 1e-5) <= 2.0 < epsilon({small: 5 * count + 5}, 1e-5)
        assert error.problem.startswith("client `b`")
        assert "each of its examples" in error.problem
        assert budget.epsilon() == 0


def test_without_a_limit_only_the_ledger_grows(tmp_path):
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", "a", 5, 1e-5)
        assert rounds_until_the_end(budget, lambda round: [Charge(Release(0.1))]) == (5, None)
        assert ledger.spent_releases("a") == {Release(1.0): pytest.approx(500)}
