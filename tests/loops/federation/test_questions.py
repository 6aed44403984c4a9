from __future__ import annotations

import pytest
import torch

from quorate.loops.federation.questions import Questions, read_bytes, run_together, write_bytes
from quorate.programs.rounds.messages import InvalidMessage, Packet, Question, Reply

WAITS = object()


def poll(task):
    try:
        next(task)
    except StopIteration as end:
        return end.value
    return WAITS


@pytest.fixture
def sent():
    return []


@pytest.fixture
def questions(sent):
    questions = Questions(lambda *each: sent.append(each))
    questions.join(1)
    questions.join(2)
    return questions


def test_bytes_are_read_only_from_a_single_tensor_of_bytes():
    message = write_bytes(b"\0\xffa")
    assert read_bytes({"key": message}, "key") == b"\0\xffa"
    for tensors in ({}, {"key": message * 2}, {"key": (torch.ones(3),)}):
        with pytest.raises(InvalidMessage, match="without `key`"):
            read_bytes(tensors, "key")


def test_questions_leave_at_once_and_their_replies_keep_their_order(questions, sent):
    both = run_together([questions.ask(2, "a", {"x": ()}), questions.ask(2, "b", {})])
    assert poll(both) is WAITS
    assert sent == [
        (2, Packet(Question(number=0, topic="a"), {"x": ()})),
        (2, Packet(Question(number=1, topic="b"), {})),
    ]
    questions.receive(2, Reply(number=1, refusal="no\nway"), {})
    questions.receive(1, Reply(number=0), {"of another worker": ()})
    assert poll(both) is WAITS
    questions.receive(2, Reply(number=0), {"y": ()})
    assert poll(both) == [{"y": ()}, "no\\nway"]


def test_the_timeout_counts_from_the_question(questions):
    task = questions.ask(1, "a", {}, seconds=5)
    for now, expected in ((100, WAITS), (104.5, WAITS), (105, None)):
        questions.now = now
        assert poll(task) is expected


@pytest.mark.parametrize("event", [Questions.leave, Questions.join])
def test_a_question_ends_with_its_connection(questions, event):
    task = questions.ask(1, "a", {})
    assert poll(task) is WAITS
    event(questions, 1)
    questions.receive(1, Reply(number=0), {"late": ()})
    assert poll(task) is None


def test_an_absent_worker_is_not_asked(questions, sent):
    assert poll(questions.ask(3, "a", {})) is None
    assert sent == []
