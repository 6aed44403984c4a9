from __future__ import annotations

import threading

import pytest
import torch

from quorate.core.errors import QuorateError
from quorate.core.messages import RAGGED_BYTES, Ragged
from quorate.core.node import Departed
from quorate.engines.processes import mailbox
from quorate.engines.processes.mailbox import Mailbox
from tests.engines.processes.messages import LIKE, unexpected


def message(value):
    return (torch.full((2,), float(value)),)


def ragged(rows, dtype=torch.float32):
    return Ragged((torch.empty(rows, dtype=dtype, device="meta"),))


def test_messages_are_taken_by_tag_and_sender_in_order():
    mailbox = Mailbox()
    for src, tag, value in [(1, 5, 0), (2, 5, 1), (1, 6, 2), (1, 5, 3)]:
        mailbox.put(src, tag, message(value))
    taken = [mailbox.take(*key, LIKE, 0) for key in [(2, 5), (None, 5), (None, 6), (1, 5), (None, 5)]]
    assert [each and (each[0], float(each[1][0][0])) for each in taken] == [(2, 1), (1, 0), (1, 2), (1, 3), None]


def test_a_receive_waits_for_the_message():
    mailbox = Mailbox()
    threading.Timer(0.05, mailbox.put, (3, 1, message(7))).start()
    assert mailbox.take(None, 1, LIKE, 10.0)[0] == 3


def test_a_failed_peer_is_reported_once_per_tag_and_always_to_a_receive_from_it():
    mailbox = Mailbox()
    mailbox.put(2, 1, message(0))
    mailbox.peer_failed(2, "it was killed")
    mailbox.peer_failed(2, "another reason")
    assert mailbox.take(None, 1, LIKE, 0)[0] == 2
    for tag in (1, 4):
        with pytest.raises(Departed, match="rank 2 has left: it was killed") as error:
            mailbox.take(None, tag, LIKE, 0)
        assert error.value.rank == 2
        assert mailbox.take(None, tag, LIKE, 0) is None
    for _ in range(2):
        with pytest.raises(Departed):
            mailbox.take(2, 1, LIKE, 0)
    assert mailbox.take(1, 1, LIKE, 0) is None


def test_a_receive_of_a_group_takes_messages_and_failures_of_its_members_only():
    mailbox = Mailbox()
    for src in (1, 2):
        mailbox.put(src, 5, message(src))
        mailbox.peer_failed(src, "it was killed")
    assert mailbox.take(None, 5, LIKE, 0, members=(2, 3))[0] == 2
    with pytest.raises(Departed, match="rank 2 has left"):
        mailbox.take(None, 5, LIKE, 0, members=(2, 3))
    assert mailbox.take(None, 5, LIKE, 0, members=(2, 3)) is None
    assert mailbox.take(None, 5, LIKE, 0)[0] == 1


def test_a_message_of_an_unexpected_type_fails_the_receive_for_which_it_arrives():
    mailbox = Mailbox()
    mailbox.expect(None, 1, 77, LIKE)
    three = (torch.ones(3),)
    assert mailbox.template(2, 1, 78) is None
    mailbox.hold(2, unexpected(1, 78, three))
    assert mailbox.take(3, 1, LIKE, 0) is None
    with pytest.raises(QuorateError, match=r"expected float32\[2\] from rank 2, but received other shapes or dtypes"):
        mailbox.take(None, 1, LIKE, 10.0)
    mailbox.expect(2, 1, 78, three)
    assert torch.equal(mailbox.take(None, 1, three, 0)[1][0], three[0])
    assert mailbox.template(2, 1, 78) is not None
    assert mailbox.take(None, 1, LIKE, 0) is None


def test_the_largest_limit_of_rows_holds_for_ragged_messages_of_one_type():
    mailbox = Mailbox()
    for rows in (10, 500, 3):
        mailbox.expect(None, 1, 77, ragged(rows))
    assert [len(tensor) for tensor in mailbox.template(2, 1, 77, [500, 0, 0])] == [500]
    mailbox.expect(2, 1, 77, ragged(0))
    assert [len(tensor) for tensor in mailbox.template(2, 1, 77, [10**6])] == [0]
    assert len(mailbox.template(3, 1, 77, [500])[0]) == 500


def test_a_message_over_the_limit_of_rows_waits_for_a_receive_that_allows_it():
    mailbox = Mailbox()
    mailbox.expect(2, 1, 77, ragged(10))
    mailbox.put(2, 1, Ragged((torch.zeros(4),)))
    mailbox.hold(2, unexpected(1, 77, Ragged((torch.zeros(11),))))
    assert mailbox.take(2, 1, ragged(10), 0)[0] == 2
    with pytest.raises(QuorateError, match=r"rank 2 sent float32\[\*\] with \[11\] rows, but at most \[10\] are exp"):
        mailbox.take(2, 1, ragged(10), 10.0)
    mailbox.expect(2, 1, 77, ragged(11))
    assert len(mailbox.take(2, 1, ragged(11), 0)[1][0]) == 11
    assert mailbox.take(2, 1, ragged(11), 0) is None


@pytest.mark.parametrize(
    ("message", "like", "error"),
    [
        ((torch.zeros(3),), (torch.zeros(2),), r"expected float32\[2\] from rank 1, but received float32\[3\]"),
        ((torch.zeros(2).double(),), (torch.zeros(2),), "but received float64"),
        ((torch.zeros(2), torch.zeros(2)), (torch.zeros(2),), "but received float32"),
        (Ragged((torch.zeros(2),)), (torch.zeros(2),), "but received float32"),
        (Ragged((torch.zeros(2, 2),)), ragged(2), r"expected float32\[\*\] from rank 1, but received float32\[\*, 2\]"),
        (
            Ragged((torch.zeros(3),)),
            ragged(2),
            r"rank 1 sent float32\[\*\] with \[3\] rows, but at most \[2\] are expected",
        ),
    ],
)
def test_a_message_of_the_type_of_another_receive_is_refused(message, like, error):
    mailbox = Mailbox()
    mailbox.put(1, 1, message)
    with pytest.raises(QuorateError, match=error):
        mailbox.take(1, 1, like, 0)


def test_closing_the_mailbox_releases_receiving_threads(monkeypatch):
    """One that fetches payloads, and one that has received too many unexpected messages."""
    box, released = Mailbox(), []
    monkeypatch.setattr(mailbox, "UNEXPECTED_MESSAGES", 0)
    assert box.hold(2, unexpected(1, 78, fetched=False))
    waits = [
        threading.Thread(target=lambda wait=wait: released.append(wait(2)), daemon=True)
        for wait in (box.next_to_fetch, box.wait_for_room)
    ]
    for each in waits:
        each.start()
    assert not released
    box.close()
    for each in waits:
        each.join(10.0)
    assert sorted(map(str, released)) == ["False", "None"]


def test_unexpected_messages_are_received_up_to_a_bound_besides_the_largest(monkeypatch):
    monkeypatch.setattr(mailbox, "UNEXPECTED_BYTES", 10_000)
    box, large, small = Mailbox(), (torch.ones(100_000),), (torch.ones(1000),)
    for tag, sent in enumerate([small, large, small], 1):
        assert box.has_room(2, tag, [4 * len(sent[0])])
        assert not box.hold(2, unexpected(tag, 78, sent))
    assert box.has_room(2, 4, [2000])
    assert not box.has_room(2, 4, [2001])
    assert box.has_room(3, 4, [400_000])
    for sizes in ([-1], [0], [5000, -4000], [RAGGED_BYTES + 1]):  # forged
        assert not box.has_room(3, 4, sizes)
    box.expect(2, 1, 78, small)
    assert box.has_room(2, 4, [6000])


def test_messages_of_a_tag_keep_their_order_when_the_payloads_of_one_stay_with_the_sender():
    box, large = Mailbox(), (torch.ones(100_000),)
    assert not box.hold(2, unexpected(5, 78, message(1)))
    assert box.hold(2, unexpected(5, 79, large, fetched=False))
    assert not box.has_room(2, 5, [])
    assert not box.hold(2, unexpected(5, 78, message(2), fetched=False))
    box.expect(2, 5, 78, LIKE)
    assert float(box.take(2, 5, LIKE, 0)[1][0][0]) == 1
    box.expect(2, 5, 79, large)
    assert box.template(2, 5, 78) is None
    first, like = box.next_to_fetch(2)
    assert (first.signature, like[0].shape) == (79, large[0].shape)
    box.put_fetched(2, 5, large)
    assert box.next_to_fetch(2)[0].signature == 78
    box.put_fetched(2, 5, message(2))
    assert box.next_to_fetch(2) is None
    assert box.template(2, 5, 78) is not None
    assert [len(box.take(2, 5, like, 0)[1][0]) for like in (large, LIKE)] == [100_000, 2]


def test_a_forged_announcement_of_other_sizes_is_refused():
    box = Mailbox()
    held = unexpected(5, 78, (torch.ones(1000),))
    held.payloads = [torch.zeros(12, dtype=torch.uint8)]
    box.hold(2, held)
    box.expect(2, 5, 78, (torch.ones(1000),))
    with pytest.raises(QuorateError, match=r"expected float32\[1000\] from rank 2, but received other shapes"):
        box.take(2, 5, (torch.ones(1000),), 0)


def test_what_a_peer_has_sent_before_it_ended_is_still_received():
    box = Mailbox()
    box.hold(2, unexpected(5, 78, message(1)))
    box.hold(2, unexpected(6, 78, message(1), fetched=False))
    box.peer_closed(2)
    box.expect(2, 5, 78, LIKE)
    assert box.take(2, 5, LIKE, 0)[0] == 2
    box.expect(2, 6, 78, LIKE)
    assert box.take(2, 6, LIKE, 0) is None  # it is being fetched
    with pytest.raises(Departed, match="rank 2 has left: its program has ended"):
        box.take(2, 5, LIKE, 0)


def test_a_peer_that_has_ended_fails_only_receives_from_it():
    mailbox = Mailbox()
    mailbox.put(2, 1, message(0))
    mailbox.peer_closed(2)
    assert mailbox.take(2, 1, LIKE, 0)[0] == 2
    with pytest.raises(Departed, match="rank 2 has left: its program has ended"):
        mailbox.take(2, 1, LIKE, 10.0)
    assert mailbox.take(None, 1, LIKE, 0) is None
    assert mailbox.take(3, 1, LIKE, 0) is None


def test_templates_of_expected_messages_take_no_memory():
    mailbox = Mailbox()
    mailbox.expect(1, 1, 10, (torch.zeros(1000),))
    assert mailbox.expected_from(1)[1, 10][0].is_meta


def test_expected_messages_are_known_by_sender():
    mailbox = Mailbox()
    mailbox.expect(None, 1, 10, LIKE)
    mailbox.expect(2, 3, 30, LIKE)
    assert mailbox.expected_from(1).keys() == {(1, 10)}
    assert mailbox.expected_from(2).keys() == {(1, 10), (3, 30)}
