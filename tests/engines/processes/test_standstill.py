from __future__ import annotations

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.group_node import TAG_STEP
from quorate.engines.processes import mailbox, standstill
from quorate.engines.processes.mailbox import Mailbox
from quorate.engines.processes.standstill import StandstillCheck
from tests.engines.processes.messages import LIKE, unexpected


class Waiting:
    """Rank 1, whose peers' heartbeats name a call."""

    rank = 1

    def __init__(self, doing="send to rank 1 (tag 5)", coroutines=1):
        self.doing, self.coroutines = doing, coroutines

    def has_one_coroutine(self):
        return self.coroutines == 1

    def peer_waits_in(self, peer, call):
        return peer == 0 and self.doing == call


@pytest.fixture(autouse=True)
def _at_once(monkeypatch):
    monkeypatch.setattr(standstill, "_PERSISTS", -1.0)


def checked(worker, box, tag=6):
    """Check as often as it takes for an error."""
    found = StandstillCheck(worker, box, 0, tag)
    for _ in range(2):
        found.check()


def test_a_peer_that_waits_until_another_message_is_received_is_named():
    box = Mailbox()
    box.hold(0, unexpected(5 + 3 * TAG_STEP, 78, fetched=False))
    with pytest.raises(QuorateError, match=r"of tag 6 from rank 0, .* receives its message of tag 5") as error:
        checked(Waiting(), box, 6 + 3 * TAG_STEP)
    assert error.value.hint == "on rank 1, call `recv` for tag 5 before it awaits tag 6"


def test_too_many_unexpected_messages_are_named(monkeypatch):
    monkeypatch.setattr(mailbox, "UNEXPECTED_MESSAGES", 1)
    box = Mailbox()
    for tag in (9, 8):
        checked(Waiting("computing"), box)
        box.hold(0, unexpected(tag, 78))
    with pytest.raises(QuorateError, match=r"messages that rank 1 has not received \(tags 8, 9\)"):
        checked(Waiting("computing"), box)


def test_a_message_that_may_still_come_is_waited_for():
    box, large = Mailbox(), (torch.zeros(9000),)
    checked(Waiting(), box)
    box.hold(0, unexpected(5, 78, fetched=False))
    checked(Waiting("computing"), box)
    checked(Waiting(coroutines=2), box)
    assert box.template(0, 7, 79) is None  # while another message arrives
    checked(Waiting(), box)
    box.hold(0, unexpected(7, 79, large))
    with pytest.raises(QuorateError):
        checked(Waiting(), box)
    box.expect(0, 5, 78, LIKE)  # it is being fetched
    checked(Waiting(), box)
