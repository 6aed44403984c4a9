from __future__ import annotations

import pytest

from quorate.core.settings import PrivacySettings
from quorate.federated.client_selection.uniform import uniform
from quorate.federated.private_mean import Accounts
from quorate.privacy import Privacy
from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.budget import Budget
from quorate.privacy.differential.ledger import Ledger

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")


def test_a_client_with_a_lower_limit_leaves_before_it_is_passed(tmp_path):
    settings = PrivacySettings(clip_norm=1.0, noise_multiplier=2.0, max_epsilon=8.0)
    with Ledger(tmp_path / "ledger") as ledger:
        budget = Budget(ledger, "run", ("0", "1"), 100, settings.delta, 8.0)
        accounts = Accounts(Privacy(settings, budget=budget), uniform, 100, 10, 1)
        rounds = 0
        while accounts.affords(1, 3.0, 1, 2):
            accounts.selected(rounds, 0, 1, 2)
            rounds += 1
        release = Release(2.0, "fixed", 1, 2)
        assert epsilon({release: rounds}, settings.delta) <= 3.0 < epsilon({release: rounds + 1}, settings.delta)
        assert accounts.affords(0, 8.0, 1, 2)
