"""What a party pays for a preparation that begins again."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

import quorate
from quorate.core.errors import RecipeError, RunError
from quorate.loops.columns.request import read_request
from quorate.loops.columns.tables import Table
from quorate.loops.columns.terms import read_columns
from quorate.loops.federation.preparation import payer

GUARANTEE = quorate.DifferentialPrivacy(1, 1e-5)._settings
REQUEST = read_request({"age": (0, 100)}, {"ward": range(500)}, None, workers=3, privacy=GUARANTEE)
AGES = np.random.default_rng(0).uniform(0, 100, 60)
PEOPLE = np.random.default_rng(0).permutation(np.arange(60) % 23)


@pytest.fixture
def account(tmp_path, monkeypatch):
    monkeypatch.setattr(payer, "choose_preparation_noise", lambda settings: 10.0)
    charges = []
    return SimpleNamespace(
        path=tmp_path / "ledger",
        limit=REQUEST.privacy.epsilon,
        charges=charges,
        charge=lambda release, parties: charges.append(release),
        count_possible=lambda release, most: most,
    )


def start(account, rows=slice(None)):
    own = read_columns(Table({"age": AGES[rows], "ward": AGES[rows] // 50}), REQUEST, print)
    return payer.Payer(account, REQUEST, own, PEOPLE[rows])


def send(party, *others):
    return next(party.begin([party.ticket, *others]))


def test_a_restarted_party_repeats_its_term_for_free_even_with_shuffled_rows(account):
    first = send(start(account), "b", "c")
    assert (send(start(account, slice(None, None, -1)), "c", "b") == first).all()
    assert len(account.charges) == 1
    assert account.path.with_suffix(".prepared").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("rows", "other"), [(slice(1, None), "c"), (slice(None), "d")], ids=["own rows", "a partner"])
def test_any_change_gets_independent_noise_and_is_paid(account, rows, other):
    first = send(start(account), "b", "c")
    second = send(start(account, rows), "b", other)
    assert abs(np.corrcoef(first[10:], second[10:])[0, 1]) < 0.3
    assert len(account.charges) == 2


def test_a_preparation_for_more_than_the_officers_limit_is_refused(account):
    account.limit /= 2
    with pytest.raises(RunError, match=f"give all parties epsilon={account.limit:g}"):
        send(start(account), "b", "c")
    assert not account.charges


def test_a_preparation_whose_delta_would_reveal_a_person_is_refused(account):
    request = REQUEST.model_copy(update={"privacy": quorate.DifferentialPrivacy(1, 0.05)._settings})
    own = read_columns(Table({"age": AGES, "ward": AGES // 50}), request, print)
    with pytest.raises(RecipeError, match="some of the 23 people"):
        send(payer.Payer(account, request, own, PEOPLE), "b", "c")
    assert not account.charges


def test_nothing_is_paid_until_the_stages_start(account):
    start(account).begin(["a", "b", "c"])
    assert not account.charges


def test_a_party_stops_paying_for_sums_that_are_never_completed(account):
    send(start(account), "b", "c")
    send(start(account), "b", "d")
    with pytest.raises(RunError, match="2 preparations that were not completed"):
        send(start(account), "b", "e")
    party = start(account)
    send(party, "b", "c")
    assert len(account.charges) == 2
    party.note_result()
    send(start(account), "b", "e")
    assert len(account.charges) == 3
