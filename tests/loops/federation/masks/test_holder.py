from __future__ import annotations

import json
import math

import pytest
import torch

from quorate.core.keys import Signer
from quorate.core.messages import Ragged
from quorate.loops.federation.masks.holder import CLIENTS, Holder, add_masks, describe_layout
from quorate.loops.federation.masks.unmasking import Committee, find_key_problem
from quorate.loops.federation.questions import write_bytes
from quorate.privacy.secure_aggregation import Refused
from quorate.programs.rounds.messages import (
    Hello,
)

SIGNERS = [Signer(bytes([each]) * 32) for each in range(3)]


class Workers:
    """Three key holders, of which the first one answers."""

    def __init__(self, pinned=(None, None, None)):
        self.holders = [Holder(each, SIGNERS[each], pinned[each], 12) for each in range(3)]
        self.rows = Committee(0, {number: each.key for number, each in enumerate(self.holders)}).announce()

    def upload(self):
        words = (torch.zeros(8, dtype=torch.int8), torch.zeros(1, dtype=torch.int32))
        return [add_masks(words, b"terms", self.rows, each.begin_upload())[-1] for each in self.holders]

    def ask(self, envelopes, kind="sum", form=(3, [[8, 8], [32, 1]])):
        request = {
            "uploads": Ragged((torch.stack(envelopes), torch.ones(len(envelopes), dtype=torch.int32))),
            "streams": (torch.tensor([1, 0, 0], dtype=torch.uint8),),
            "subject": write_bytes(b"terms"),
            "form": write_bytes(json.dumps(form).encode()),
        }
        return self.holders[0].reply(kind, request)


def test_a_holder_keeps_its_key_until_it_gets_another_number():
    holder = Holder(1, SIGNERS[0], None, 12)
    first = holder.key
    holder.take_number(1)
    assert holder.key == first
    holder.take_number(2)
    assert holder.begin_upload().number == 2
    assert find_key_problem(2, Hello(process=0, holder=holder.key.hex()), None) is None


def test_the_number_of_an_upload_names_its_process_and_its_position(monkeypatch):
    monkeypatch.setattr("secrets.randbits", lambda bits: 2**bits - 1)
    holder = Holder(1, SIGNERS[0], None, 12)
    assert [divmod(holder.begin_upload().round, 2**32) for _ in range(2)] == [(2**31 - 1, 0), (2**31 - 1, 1)]


def test_a_request_that_is_damaged_or_too_large_is_refused():
    workers = Workers()
    envelopes = workers.upload()
    assert describe_layout(workers.ask(envelopes)["masks"]) == [[8, 8], [32, 1]]  # exactly the limit
    for form in ((3, [[8, 9], [32, 1]]), (2, [[8, 8]]), (5, [[8, 8]])):
        with pytest.raises(Refused, match="does not fit"):
            workers.ask(envelopes, form=form)
    for form in (3, (3,), (3, [[7, 8]]), (3, [[8, -1]]), (3, [[8, math.inf]])):
        with pytest.raises(Refused, match="damaged"):
            workers.ask(envelopes, form=form)


def test_nothing_is_masked_for_an_impossible_committee():
    workers = Workers()
    beyond = workers.rows.clone()
    beyond[2, :4] = write_bytes(CLIENTS.to_bytes(4, "little"))[0]
    cases = {
        "damaged keys": workers.rows[:, 1:],
        "can't exist": beyond,
        "5 key holders, or": workers.rows[[0, 1, 2, 0, 1]],
    }
    for says, rows in cases.items():
        with pytest.raises(Refused, match=says):
            add_masks((torch.zeros(8, dtype=torch.int8),), b"", rows, workers.holders[0].begin_upload())


def test_an_upload_of_a_worker_with_other_members_is_invalid():
    members = frozenset(each.public for each in SIGNERS)
    workers = Workers((members, members | {bytes(32)}, members))
    assert workers.ask(workers.upload(), "survivors")["invalid"][0].tolist() == [0, 1, 0]


def test_a_forgotten_upload_stays_refused_after_an_older_one_is_forgotten(monkeypatch):
    monkeypatch.setattr("quorate.loops.federation.masks.holder._REMEMBERED", 3)
    workers = Workers()
    first, second, third = (workers.upload() for _ in range(3))
    workers.ask(second)
    workers.ask(third, "survivors")  # which reveals nothing, and so displaces nothing
    workers.ask(first)
    workers.ask(third)
    with pytest.raises(Refused, match="too old"):
        workers.ask([second[0], *third[1:]])


def test_the_order_of_the_members_does_not_matter():
    members = [each.public for each in SIGNERS]  # a set has another order in each process
    workers = Workers((members, members[::-1], members))
    assert not workers.ask(workers.upload(), "survivors")["invalid"][0].any()
