from __future__ import annotations

from contextlib import contextmanager

import pytest

from quorate.core.errors import RunError
from quorate.core.settings import PrivacySettings
from quorate.federated.client_selection import ClientStatistics
from quorate.federated.client_selection.uniform import uniform
from quorate.federated.private_mean import Accounts
from quorate.privacy import Privacy
from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.budget import Budget
from quorate.privacy.differential.ledger import Ledger

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")


@pytest.mark.integration
def test_a_client_with_a_lower_limit_leaves_before_it_is_passed(tmp_path):
    settings = PrivacySettings(clip_norm=1.0, noise_multiplier=2.0, max_epsilon=8.0)
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", ("0", "1"), 100, settings.delta, 8.0)
        accounts = Accounts(Privacy(settings, budget=budget), uniform, 100, 10, 1)
        rounds = 0
        while accounts.affords(1, 3.0, 1, 2):
            accounts.charge_selection(rounds, 0, 1, 2)
            rounds += 1
        release = Release(2.0, "fixed", 1, 2)
        assert epsilon({release: rounds}, settings.delta) <= 3.0 < epsilon({release: rounds + 1}, settings.delta)
        assert accounts.affords(0, 8.0, 1, 2)


@contextmanager
def real_accounts(tmp_path, **settings):
    """Yield the accounts of a server with two real clients and 16 rounds, and its ledger."""
    settings = PrivacySettings(**{"clip_norm": 1.0, "noise_multiplier": 1.0} | settings)
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", ("0", "1"), 16, settings.delta, repeatable=False)
        yield Accounts(Privacy(settings, budget=budget), uniform, 16, 10, 1), ledger


@pytest.mark.parametrize("limit", [0.5, 2.0, 4.0])
def test_a_client_s_own_limit_holds_with_correlated_noise(tmp_path, limit):
    with real_accounts(tmp_path, noise="tree", noise_multiplier=10.0) as (accounts, ledger):
        rounds = 0
        while accounts.affords(0, limit, 2, 2):
            accounts.charge_sum(rounds, [0, 1])
            rounds += 1
        assert epsilon(ledger.spent_releases("0"), 1e-5) <= limit
        assert (rounds > 0) == (limit > 0.5)


def test_correlated_noise_is_not_released_with_a_second_sum(tmp_path):
    with real_accounts(tmp_path, noise="tree") as (accounts, _):
        for round in (0, 1, 1):  # a server may stop between the charge and the sum
            accounts.charge_sum(round, [0, 1])
        with pytest.raises(RunError, match="has completed round 1 before"):
            accounts.charge_sum(0, [0])


def test_a_second_sum_of_restored_replies_is_charged(tmp_path):
    with real_accounts(tmp_path) as (accounts, ledger):
        for round in (0, 1):
            accounts.charge_selection(round, 0, 2, 2)
            accounts.charge_sum(round, [0, 1])
        accounts.charge_sum(0, [0, 1])
        assert ledger.spent_releases("0") == {Release(1.0): pytest.approx(3)}


def test_attempts_that_send_nothing_are_charged_once(tmp_path):
    with real_accounts(tmp_path, noise="local") as (accounts, ledger):
        for _ in range(3):
            accounts.charge_requests(0, {0: 20.0, 1: 20.0})
            accounts.keep_charge(0, 0)
        assert [ledger.spent_releases(client) for client in "01"] == [{Release(1.0): 1}, {Release(1.0): 3}]
        accounts.charge_requests(1, {0: 20.0}, resumed=True)
        assert ledger.spent_releases("0") == {Release(1.0): 2}


def test_client_selection_sees_neither_exact_losses_nor_sample_counts(tmp_path):
    known = ClientStatistics(samples={0: 5.0}, losses={0: 2.0}, times={0: 1.0})
    with real_accounts(tmp_path, noise="tree") as (accounts, _):
        assert accounts.hide_statistics(known) == ClientStatistics(times={0: 1.0})
