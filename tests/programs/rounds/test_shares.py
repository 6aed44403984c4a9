"""Who continues which share of the data."""

from __future__ import annotations

import pytest

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Cursor, Hello
from quorate.programs.rounds.shares import Shares


def make_member(share=None, version=-1, **fields):
    return Member(Hello(process=1, version=version), is_fresh=version < 0, share=share, **fields)


def make_shares(count, cursors, *members):
    by_share = {each.share: each for each in cursors}
    return Shares(count, by_share, dict(enumerate(members))), by_share


def test_only_new_processes_get_a_vacant_share_each():
    others = [make_member(3), make_member(version=0)]
    members = [*others, make_member(), make_member(), make_member(), make_member()]
    cursors = [Cursor(2, 1, 5), Cursor(0, 1, 9), Cursor(1, 1, 5), Cursor(3)]
    shares, _ = make_shares(4, cursors, *members, make_member(0, is_stalled=True), make_member(1, has_ended=True))
    for each in members:
        shares.welcome(each)
    assert [each.offer for each in members] == [None] * 2 + [Cursor(1, 1, 5), Cursor(2, 1, 5), Cursor(0, 1, 9), None]


def test_an_offer_stands_until_the_worker_reports_that_share():
    member = make_member(1, offer=Cursor(1, 0, 4))
    shares, cursors = make_shares(2, [Cursor(0), Cursor(1, 0, 4)], member)
    shares.follow(member, Cursor(0, 0, 9))
    assert member.offer == Cursor(1, 0, 4)
    shares.follow(member, Cursor(1, 0, 5))
    assert member.offer is None
    assert cursors == {0: Cursor(0), 1: Cursor(1, 0, 5)}


def test_a_cursor_never_moves_back():
    member = make_member()
    shares, cursors = make_shares(1, [Cursor(0, 2, 1)], member)
    shares.follow(member, Cursor(0, 1, 9))
    assert cursors == {0: Cursor(0, 2, 1)}


def test_a_worker_whose_share_was_given_away_drops_it_and_then_gets_a_vacant_one():
    member = make_member(0)
    before = [Cursor(0, 0, 2), Cursor(1), Cursor(2, 0, 3)]
    shares, cursors = make_shares(3, before, member, make_member(0), make_member(1))
    shares.follow(member, Cursor(0, 0, 9, is_done=True))
    assert member.offer == Cursor(3)
    shares.follow(member, Cursor(3))
    assert member.offer == Cursor(2, 0, 3)
    assert list(cursors.values()) == before


@pytest.mark.parametrize(
    ("vacant", "is_offered"), [(Cursor(1, 2, 4), True), (Cursor(1, 1, 9, True), True), (Cursor(1, 2, 9, True), False)]
)
def test_a_worker_that_is_done_takes_another_share_that_has_not_finished_this_pass(vacant, is_offered):
    member = make_member(0)
    shares, _ = make_shares(2, [Cursor(0, 3, 1), vacant], member)
    shares.follow(member, Cursor(0, 2, 9, is_done=True))
    assert member.offer == (vacant if is_offered else None)


@pytest.mark.parametrize(("version", "guess"), [(-1, Cursor(2)), (5, Cursor(2, 1, 7))])
def test_an_unreported_share_is_at_its_start_or_after_a_lost_server_as_far_as_the_slowest(version, guess):
    first = make_member()
    second = make_member(version=version)
    shares, cursors = make_shares(3, [], first, second, make_member(is_stalled=True))
    shares.follow(first, Cursor(0, 2, 3))
    assert list(cursors) == [0]
    shares.follow(second, Cursor(1, 1, 7))
    assert list(cursors.values()) == [Cursor(0, 2, 3), Cursor(1, 1, 7), guess]
