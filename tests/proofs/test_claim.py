from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.proofs.calibration import Calibration
from quorate.proofs.challenge import Challenge
from quorate.proofs.claim import Claim, Job, differing_settings, parse_document, read_document, write_document
from quorate.proofs.recorder import UnfinishedProof
from quorate.proofs.response import Response
from tests.proofs.loops import refused
from tests.proofs.sample_claim import CLAIM, JOB, PLATFORM

DOCUMENTS = {
    Claim: CLAIM,
    UnfinishedProof: UnfinishedProof(job=JOB, platform=PLATFORM),
    Challenge: Challenge(claim="0" * 64, parts=[1, 2]),
    Response: Response(claim="0" * 64, openings={"0": ["1" * 64]}),
    Calibration: Calibration(weights=0.1, rest=0.1, apart=0.1, reference=2.0, parts=1, every=4, threads=[1, 2]),
}


@pytest.mark.parametrize("kind", DOCUMENTS)
def test_a_document_round_trips(kind, tmp_path):
    write_document(tmp_path / "document", DOCUMENTS[kind])
    assert read_document(tmp_path / "document", kind) == DOCUMENTS[kind]


def test_checkpoints_are_at_the_start_at_equal_intervals_and_at_the_end():
    assert [JOB.checkpoint_step(number) for number in range(JOB.checkpoints)] == [0, 4, 8, 10]


def test_the_seed_depends_on_all_that_was_agreed():
    others = [{"nonce": "ac"}, {"declared": {"lr": 0.2}}, {"data": "1" * 64}, {"steps": 11}]
    seeds = {Job(**(JOB.model_dump() | change)).rand.seed for change in [{}, *others]}
    assert len(seeds) == 5
    assert all(0 <= seed < 2**62 for seed in seeds)


def test_the_interval_of_checkpoints_does_not_change_the_seed():
    assert len({Job(**(JOB.model_dump() | {"every": every})).rand for every in (1, 4, 10**6)}) == 1


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"format": 2}, "is of format 2, but this version supports 1\nhint: update quorate"),
        ({"root": "../../etc/passwd"}, "root: String should match pattern"),
        ({"more": 1}, "more: Extra inputs are not permitted"),
        ({"worker": None}, "worker: Input should be a valid string"),
        ({"job": {}}, "job.nonce: Field required"),
        ({"platform": vars(PLATFORM) | {"threads": 65_536}}, "platform.threads: Input should be less than"),
    ],
)
def test_an_invalid_field_of_a_claim_is_named(change, says):
    content = json.dumps(json.loads(CLAIM.to_json()) | change).encode()
    with pytest.raises(DataError) as caught:
        parse_document(content, Claim, "`claim.json`")
    assert says in str(caught.value)


@pytest.mark.integration
@settings(max_examples=300)
@given(kind=st.sampled_from(list(DOCUMENTS)), data=st.data())
def test_truncated_or_changed_documents_are_read_or_refused_with_a_message(kind, data):
    content = bytearray(DOCUMENTS[kind].to_json())
    for _ in range(data.draw(st.integers(1, 3))):
        content[data.draw(st.integers(0, len(content) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(content[: data.draw(st.integers(0, len(content)))])
    for each in (bytes(content), cut):
        assert (refused(parse_document, each, kind, "it") or "it is ").startswith("it is ")


def test_differing_settings_are_named():
    assert differing_settings({"lr": 1e-9, "a": 1}, {"lr": 0.1, "b": 2}) == [
        "`a` is unknown",
        "`b` is missing",
        "`lr` is 1e-09, not 0.1",
    ]
