from __future__ import annotations

import json
import math
from types import SimpleNamespace

import pytest
import torch

from quorate.loops.federation.audits import draws
from quorate.loops.federation.audits.periods import Claim
from quorate.loops.federation.questions import read_bytes, write_bytes
from quorate.programs.rounds.messages import (
    InvalidMessage,
    Pace,
)
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.rule import Contribution, Round
from quorate.proofs.state import digest_of_state
from tests.loops.federation.audits.parts import SETTINGS
from tests.loops.federation.masks.parts import (
    Notes,
    finish,
    make_update,
)

AUDITOR = 9
MODEL = {"parameters": torch.ones(2)}


class Server:
    """Audits whose workers open their periods, and whose auditor confirms, unless `replies` has something else."""

    def __init__(self, steps=20):
        self.notes = Notes()
        self.faults = []
        self.asked = []
        self.replies = {}
        self.waiting = {}
        self.chance = 0.26  # just above the share of audits
        self.record = Record(training=1, version=0, step=0, pace=Pace(period=4, fragments=1))
        self.settings = SETTINGS.model_copy(update={"steps": steps})
        self.audits = draws.Audits(self.settings, self, self.notes, lambda worker, _: self.faults.append(worker))
        self.audits.auditor = AUDITOR
        self.audits.note_model(MODEL, 2)

    def ask(self, worker, topic, tensors, seconds=math.inf):
        yield from ()
        self.asked.append((worker, topic, seconds, {name: read_bytes(tensors, name) for name in tensors}))
        if self.replies.get(worker):
            return self.replies[worker].pop(0)
        return {} if worker == AUDITOR else {"opening": write_bytes(b"sealed")}

    def send(self, worker, steps=(2, 3), before="", after="aa", model=MODEL, process=None, **fields):
        claim = Claim(model=digest_of_state(model).hex(), steps=steps, before=before, after=after, threads=1)
        update = make_update(**{"step": 20, "made": 1000} | fields)
        self.audits.add(worker, update, {"claim": write_bytes(claim.model_dump_json().encode())})
        self.waiting[worker] = Contribution(process or 100 + worker, update, "change", {}, {})
        return claim, update

    def begin(self, is_last=False):
        ending = Round(4, {0: self.waiting}, {}, 0, True, is_last, [])
        self.waiting = {}
        return self.audits.check(ending, self.record, {"terms.0": write_bytes(b"terms")}, 0.5)

    def check(self, is_last=False):
        """Return the steps with which each worker is credited; None if its change is dropped."""
        contributions = finish(self.begin(is_last)).contributions[0]
        return {worker: each.change and each.update.made for worker, each in contributions.items()}


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setattr("secrets.SystemRandom", lambda: SimpleNamespace(random=lambda: server.chance))
    return server


def test_impossible_steps_and_samples_are_refused(server):
    server.send(1, steps=(2, 19))
    Server(steps=None).send(1, step=21)
    for each in ({"steps": (2, 2)}, {"steps": (3, 2)}, {"steps": (2, 20)}, {"samples": 8}, {"step": 21}):
        with pytest.raises(InvalidMessage):
            server.send(1, **each)


def test_each_process_is_credited_with_its_claimed_steps(server):
    server.send(1)
    server.send(2, steps=(3,))
    assert server.check() == {1: 2, 2: 1}
    server.send(1, steps=(4, 5, 7), before="aa")
    server.send(2, steps=(4, 5), process=77)
    assert server.check() == {1: 5, 2: 2}
    assert server.asked == server.faults == server.notes.lines == []


def test_a_period_must_begin_with_a_recent_model_from_before_its_steps(server):
    for step in range(15):
        server.audits.note_model({}, step)
    server.send(1, steps=(1, 3))
    server.send(2, model={"parameters": torch.zeros(2)})
    server.send(3)
    assert server.check() == {1: None, 2: None, 3: 2}
    assert server.faults == [1, 2]
    server.audits.note_model({}, 15)
    server.send(3)
    assert server.check() == {3: None}


def test_a_period_must_continue_the_last_accepted_state_or_a_new_one(server):
    for before, after, made in [
        ("aa", "aa", None),
        ("", "aa", 2),
        ("aa", "bb", 4),
        ("aa", "cc", None),
        ("cc", "dd", None),
    ]:
        server.send(1, before=before, after=after)
        assert server.check() == {1: made}


def test_the_auditor_gets_the_case_with_its_opening(server):
    server.chance = 0.24
    claim, update = server.send(2, sequence=6)
    assert server.check() == {2: 2}
    request, (*addressee, question) = server.asked
    assert request == (2, "opening", 60 + 80 * 0.5, {"sequence": b"6"})
    assert addressee == [AUDITOR, "verdict", math.inf]
    assert json.loads(question.pop("facts")) == [
        2,
        server.settings.model_dump(mode="json"),
        update.model_dump(mode="json"),
    ]
    assert question == {"opening": b"sealed", "terms.0": b"terms", "upload/claim": claim.model_dump_json().encode()}


def test_postponed_and_unusable_changes_have_no_draw(server):
    server.send(1)
    server.waiting = dict(finish(server.begin()).contributions[0])
    server.send(2)
    server.waiting[2] = server.waiting[2]._replace(change=None)
    server.chance = 0
    assert server.check() == {1: 2, 2: None}
    assert not server.asked


def test_a_rejected_worker_is_excluded_and_counted(server):
    server.record.suspects = [1, 2, 3]
    server.record.excluded = [8]
    server.replies[AUDITOR] = [{}, "not confirmed", {}]
    for worker in (1, 2, 3, 4):
        server.send(worker)
    assert server.check(is_last=True) == {1: 2, 2: None, 3: 2, 4: 2}
    assert server.record.excluded == [2, 8]
    assert server.notes.lines == [
        "step 20: the auditor rejects the update of client 1",
        "this server has drawn 3 of 4 updates, and the auditor has confirmed 2; workers excluded: 2",
    ]


@pytest.mark.parametrize("reply", [None, "no opening", {}])
def test_a_worker_that_opens_nothing_is_a_suspect_and_loses_its_state(server, reply):
    server.chance = 0
    server.record.suspects = [8]
    server.replies[1] = [reply]
    server.send(1)
    assert server.check() == {1: None}
    assert (server.record.suspects, server.record.excluded, server.faults) == ([1, 8], [], [1])
    server.send(1, before="aa")
    assert server.check() == {1: None}


def test_a_round_waits_for_the_auditor_and_repeats_a_lost_question(server):
    server.chance = 0
    server.audits.auditor = None
    server.send(1)
    task = server.begin()
    next(task)
    assert "waiting for the auditor" in server.notes.waits[0]
    server.audits.auditor = AUDITOR
    server.replies[AUDITOR] = [None, "not confirmed"]
    finish(task)
    assert server.record.excluded == [1]
