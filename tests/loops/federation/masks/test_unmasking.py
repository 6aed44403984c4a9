from __future__ import annotations

import pytest
import torch

from quorate.core.keys import Signer
from quorate.loops.federation.masks.holder import Holder, add_masks
from quorate.loops.federation.masks.unmasking import Unmasking, find_key_problem
from quorate.privacy.secure_aggregation import Refused
from quorate.programs.rounds.messages import (
    Hello,
)
from tests.loops.federation.masks.parts import (
    Notes,
    PlainUnmasking,
    finish,
)


class Workers:
    """Key holders that answer at once, unless `replies` has something else for them."""

    def __init__(self, count=4):
        self.holders = {each: Holder(each, Signer(bytes([each]) * 32), None, 100) for each in range(1, count + 1)}
        self.notes = Notes()
        self.replies = {}
        self.unmasking = Unmasking(self, self.notes)
        self.unmasking.keys = {number: each.key for number, each in self.holders.items()}
        self.committee = self.unmasking.renew_committee()

    def ask(self, worker, topic, tensors, seconds):
        yield from ()
        self.asked.setdefault(topic, set()).add(worker)
        self.seconds = seconds
        if worker in self.replies:
            return self.replies[worker]
        try:
            return self.holders[worker].reply(topic, tensors)
        except Refused as error:
            return error.problem

    def add_up(self, workers=(1, 2, 3), invalid=(), turn=0):
        """Return the sum of the workers' numbers, and who is in it; or why there is none."""
        self.asked = {}
        self.unmasking.numbers = iter(range(turn, 100))
        uploads = {}
        for each in workers:
            words = (torch.tensor([each], dtype=torch.int32),)
            subject = b"other terms" if each in invalid else b"terms"
            uploads[each] = add_masks(words, subject, self.committee.announce(), self.holders[each].begin_upload())
        opened = finish(self.unmasking.open_sum(uploads, b"terms", self.committee))
        assert list(uploads) == list(workers)
        return opened if isinstance(opened, str) else (int(opened.words[0]), opened.workers)


def test_a_key_must_be_signed_for_its_worker_by_a_member():
    signer = Signer(bytes(32))
    hello = Hello(process=0, holder=Holder(3, signer, None, 0).key.hex())
    assert find_key_problem(3, hello, [signer.public.hex()]) is None
    assert "does not list" in find_key_problem(3, hello, [])
    assert "no valid key" in find_key_problem(4, hello, None)


def test_a_committee_needs_three_workers_and_changes_as_little_as_possible():
    unmasking = PlainUnmasking(2)
    assert unmasking.renew_committee() is None
    unmasking.set_workers([7, 6, 5, 4, 3])
    first = unmasking.renew_committee()
    assert list(first.keys) == [3, 4, 5, 6]
    for present in ([3, 4], range(1, 8)):
        unmasking.set_workers(present)
        assert unmasking.renew_committee() is first
    unmasking.keys[4] = b"restarted"
    second = unmasking.renew_committee()
    assert list(second.keys) == [1, 3, 5, 6]
    assert second.number > first.number


def test_a_sum_takes_one_round_trip_to_three_holders_in_turn():
    workers = Workers()
    workers.unmasking.upload_seconds.extend([3.0, 0.5])
    for turn, holders in enumerate([{1, 2, 3}, {2, 3, 4}]):
        assert workers.add_up((1, 2, 4), turn=turn) == (7, [1, 2, 4])
        assert workers.asked == {"sum": holders}
    assert workers.seconds == 10 + 4 * 3


def test_a_sum_needs_three_uploads_and_all_holders_but_one():
    workers = Workers()
    assert workers.add_up((1, 2)) == "it has only 2 of 3 workers"
    workers.unmasking.keys[2] = b"restarted"
    assert workers.add_up() == (6, [1, 2, 3])
    assert workers.asked == {"sum": {1, 3, 4}}
    del workers.unmasking.keys[4]
    assert workers.add_up() == "two of its key holders have left"


@pytest.mark.parametrize("reply", [None, {"masks": (torch.zeros(5),)}], ids=["silent", "damaged"])
def test_a_holder_that_has_failed_is_spared_and_then_replaced(reply):
    workers = Workers(5)
    workers.replies[2] = reply
    for holders in ({1, 2, 3, 4}, {1, 3, 4}):
        assert workers.add_up() == (6, [1, 2, 3])
        assert workers.asked == {"sum": holders}
    assert list(workers.unmasking.renew_committee().keys) == [1, 3, 4, 5]


def test_the_holder_that_has_failed_most_often_is_spared():
    workers = Workers(3)
    workers.replies = dict.fromkeys([1, 2, 3])
    assert "2 are needed" in workers.add_up()
    workers.replies = {1: None}
    workers.add_up()
    workers.add_up()
    assert workers.asked == {"sum": {2, 3}}


def test_after_a_refusal_uploads_are_checked_first_for_a_while(monkeypatch):
    monkeypatch.setattr("quorate.loops.federation.masks.unmasking._CAREFUL_SUMS", 2)
    workers = Workers()
    assert isinstance(workers.add_up(invalid={2}), str)
    assert "`w1` refuses a sum" in workers.notes.lines[0]
    assert workers.add_up((1, 2, 3, 4), invalid={2}) == (8, [1, 3, 4])
    assert workers.notes.problems == [(2, "fault")]
    for topics in (["survivors", "sum"], ["sum"]):
        workers.add_up()
        assert list(workers.asked) == topics
