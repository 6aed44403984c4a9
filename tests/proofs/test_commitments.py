"""A server's commitments: their format, openings for single clients, and untrusted files."""

from __future__ import annotations

import json

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError, RunError
from quorate.federated import InMemoryReply
from quorate.proofs import commitments
from quorate.proofs.commitments import FILE, AcceptedReply, Commitments, CommittedRound, Opening, accepted_reply, read
from tests.tiny import randn

NAMES = ["update"]


def reply(client, round=0, samples=10.0):
    return InMemoryReply(
        client, round, {"update": (randn(4, seed=client),)}, {"samples": samples, "steps": 2.0, "loss": 0.5}
    )


def committed(folder, count=5, rounds=1):
    """Commit to rounds, and return them."""
    commit = Commitments(folder, torch.zeros(4), NAMES)
    for round in range(rounds):
        replies = [reply(client, round) for client in range(count)]
        commit(round + 1, torch.full((4,), round + 1.0), replies, [10.0] * count)
    return read(folder / FILE, CommittedRound)


@pytest.mark.integration
@given(count=st.integers(1, 20), data=st.data())
def test_a_short_opening_proves_to_a_client_that_its_reply_was_used(count, data, tmp_path_factory):
    (round,) = committed(tmp_path_factory.mktemp("run"), count)
    client = data.draw(st.integers(0, count - 1))
    accepted, opening = accepted_reply(reply(client), NAMES), round.opening(client, 1)
    assert len(opening.siblings) <= count.bit_length()
    opening = Opening.model_validate_json(opening.model_dump_json())
    assert opening.verify(accepted, 10.0) is None
    assert opening.verify(accepted, 11.0) == "has the weight 10, not 11"
    assert "another digest" in opening.verify(accepted.model_copy(update={"digest": "0" * 64}), 10.0)
    assert "its numbers are" in opening.verify(accepted.model_copy(update={"numbers": {"samples": 9.0}}), 10.0)
    assert opening.verify(accepted_reply(reply(client, round=1), NAMES), 10.0) == "belongs to another client or round"
    heavier = opening.reply.model_copy(update={"weight": 11.0})
    assert opening.model_copy(update={"reply": heavier}).verify(accepted, 11.0) == "is not in the round's tree"
    assert round.opening(count, 1) is None


def test_rounds_form_a_chain_and_a_resumed_run_continues_it(tmp_path):
    first, second, third = committed(tmp_path, rounds=3)
    assert (second.previous, third.previous) == (first.head.digest, second.head.digest)
    assert (second.before, third.before) == (first.after, second.after)
    text = (tmp_path / FILE).read_text()
    with (tmp_path / FILE).open("a") as file:
        file.write('{"round": 4, "prev')  # a crash
    again = Commitments(tmp_path, torch.zeros(4), NAMES, after=2)
    again(3, torch.full((4,), 3.0), [reply(client, 2) for client in range(5)], [10.0] * 5)
    assert (tmp_path / FILE).read_text() == text


def test_a_program_that_does_not_report_weights_can_not_commit(tmp_path):
    with pytest.raises(RunError, match=r"does not report the weights of replies\nhint: commitments = .none."):
        Commitments(tmp_path, torch.zeros(4), NAMES)(1, torch.zeros(4), [reply(0)], None)


WRONG = {
    "no JSON": "{",
    "no object": "[]",
    "an unknown key": {"more": 1},
    "a digest that is none": {"before": "xyz"},
    "a digest in capitals": {"before": "A" * 64},
    "a negative client": {"client": -1},
    "a number as text": {"round": "1"},
    "round 0": {"round": 0},
    "no number": {"total": None},
    "a weight that is not finite": {"weight": float("inf")},
    "a long name": {"numbers": {"x" * 100: 1.0}},
}


@pytest.mark.parametrize("name", WRONG)
def test_an_invalid_line_is_refused_with_its_number(name, tmp_path):
    committed(tmp_path, rounds=2)
    lines, wrong = (tmp_path / FILE).read_text().splitlines(), WRONG[name]
    if not isinstance(wrong, str):
        line = json.loads(lines[1])
        inner = {"client", "weight", "numbers"} & wrong.keys()
        (line["replies"][0] if inner else line).update(wrong)
        wrong = json.dumps(line)
    (tmp_path / FILE).write_text(f"{lines[0]}\n{wrong}\n")
    with pytest.raises(DataError, match=r"commitments.jsonl`, line 2: "):
        read(tmp_path / FILE, CommittedRound)


def test_an_endless_line_is_refused_with_bounded_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(commitments, "MAX_LINE_BYTES", 1000)
    (tmp_path / "said.jsonl").write_text("[" * 5000)
    with pytest.raises(DataError, match="line 1: it is longer than 1000 bytes"):
        read(tmp_path / "said.jsonl", AcceptedReply)
    with pytest.raises(DataError, match="can't be read"):
        read(tmp_path / "none.jsonl", AcceptedReply)
