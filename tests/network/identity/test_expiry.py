from __future__ import annotations

import datetime

import pytest

from quorate.network.identity import expiry, x509
from quorate.network.identity.expiry import Reminders


def after(days: float) -> datetime.datetime:
    return x509.now() + datetime.timedelta(days=days, minutes=1)


@pytest.mark.parametrize(
    ("left", "validity", "due"),
    [(31, 730, None), (29, 730, 30), (6, 730, 7), (-1, 730, 0), (29, 30, None), (9, 30, 30), (2, 30, 7), (0.2, 1, 30)],
)
def test_reminders_are_due_30_and_7_days_before_the_end_or_earlier_for_short_certificates(left, validity, due):
    assert expiry.due_reminder(after(left), validity) == due


def test_each_reminder_is_given_once_and_again_after_a_renewal():
    reminders = Reminders()
    given = [reminders.is_new("north", due) for due in (None, 30, 30, 7, 7, 0, 0, None, 30)]
    assert given == [False, True, False, True, False, True, False, False, True]
    assert reminders.is_new("south", 30)


def test_the_date_and_the_days_left_are_named():
    assert expiry.describe_expiry(after(29)) == f"expires on {after(29):%Y-%m-%d}, in 29 days"
    assert expiry.describe_expiry(after(1)).endswith("in 1 day")
    assert expiry.describe_expiry(after(-3)) == f"expired on {after(-3):%Y-%m-%d}"
