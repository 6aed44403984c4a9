from __future__ import annotations

import json
import os

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.core.keys import Unsealer
from quorate.proofs import response
from quorate.proofs.challenge import Challenge, draw_challenge
from quorate.proofs.response import Proof, ReceivedResponse
from quorate.proofs.verification import verify
from tests.proofs.loops import NONCE, loop, refused, train


@pytest.fixture(scope="module")
def proof(tmp_path_factory):
    folder = tmp_path_factory.mktemp("proof") / "proof"
    train(folder)
    return Proof(folder, loop())


@pytest.mark.integration
@pytest.mark.parametrize("sealed", [False, True])
def test_a_response_is_verified_like_the_whole_proof(sealed, proof, tmp_path):
    unsealer = Unsealer() if sealed else None
    challenge = draw_challenge(proof.claim, 3, seal=unsealer.public if unsealer else None)
    response.respond(proof, challenge, tmp_path / "answer")
    received = ReceivedResponse(tmp_path / "answer", challenge, unsealer)
    verdict = verify(proof.claim, received, challenge.parts, loop(), nonce=NONCE)
    assert verdict.accepted, verdict
    if sealed:
        for other in (None, Unsealer()):
            with pytest.raises(DataError, match=r"is encrypted, and the key (is missing|belongs to another challenge)"):
                ReceivedResponse(tmp_path / "answer", challenge, other)


def test_deleted_checkpoints_are_recomputed(proof, tmp_path):
    train(tmp_path / "small", disk_limit=3_000)
    small = Proof(tmp_path / "small", loop())
    assert len(list((tmp_path / "small" / "checkpoints").iterdir())) < 7
    challenge = Challenge(claim=small.claim.id, parts=[1, 3])
    response.respond(small, challenge, tmp_path / "answer")
    verdict = verify(small.claim, ReceivedResponse(tmp_path / "answer", challenge), [1, 3], loop(), nonce=NONCE)
    assert verdict.accepted, verdict


@pytest.mark.parametrize(
    ("change", "says"),
    [({"claim": "0" * 64}, "for a different claim"), ({"parts": [0, 99]}, "do not exist; there are 6")],
)
def test_an_invalid_challenge_is_refused(change, says, proof, tmp_path):
    challenge = Challenge(**{"claim": proof.claim.id, "parts": [0], **change})
    with pytest.raises(DataError, match=says):
        response.respond(proof, challenge, tmp_path / "answer")


def test_missing_and_exchanged_checkpoints_are_named(proof, tmp_path):
    challenge = Challenge(claim=proof.claim.id, parts=[1, 2])
    response.respond(proof, challenge, tmp_path)
    os.rename(tmp_path / "0000000001.safetensors", tmp_path / "0000000002.safetensors")
    verdict = verify(proof.claim, ReceivedResponse(tmp_path, challenge), challenge.parts, loop(), nonce=NONCE)
    assert "is missing, or not a regular file" in str(verdict.segments[0].error)
    assert "is not the one that was committed to" in str(verdict.segments[1].error)
    index = json.loads((tmp_path / "answer.json").read_text())
    del index["openings"]["2"]
    (tmp_path / "answer.json").write_text(json.dumps(index))
    assert "has no Merkle path for checkpoint 2" in str(
        verify(proof.claim, ReceivedResponse(tmp_path, challenge), [2], loop(), nonce=NONCE)
    )


@pytest.mark.slow
@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(data=st.data())
def test_a_damaged_checkpoint_is_refused_with_its_path_or_unchanged(data, proof, tmp_path):
    initial = loop().begin(proof.claim.job.rand)
    challenge = Challenge(claim=proof.claim.id, parts=[1])
    response.respond(proof, challenge, tmp_path)
    path = tmp_path / "0000000001.safetensors"
    content = bytearray(path.read_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        content[data.draw(st.integers(0, min(600, len(content) - 1)))] = data.draw(st.integers(0, 255))
    path.write_bytes(content[: data.draw(st.integers(0, len(content)))] if data.draw(st.booleans()) else content)
    received = ReceivedResponse(tmp_path, challenge)
    error = refused(received.state, 1, initial)
    assert error is None or str(path) in error
