from __future__ import annotations

import pytest
import torch

from quorate.core.errors import DataError
from quorate.proofs.determinism import current_determinism
from quorate.proofs.procedure import make_job
from quorate.proofs.recorder import Recording, read_leaves, sign_proof
from tests.proofs.loops import EVERY, NONCE, SIGNER, loop

STATE = {"weights/x": torch.ones(3)}


@pytest.fixture
def job():
    return make_job(loop(), NONCE, EVERY)


def test_a_write_error_is_raised_at_the_next_checkpoint_and_prevents_the_signature(job, tmp_path, monkeypatch):
    recording = Recording(tmp_path / "proof", job, current_determinism())

    def full(*_, **__):
        raise OSError("no space left on device")

    monkeypatch.setattr(recording.store, "write", full)
    recording.add(STATE, b"")
    with pytest.raises(DataError, match="no space left on device"):
        recording.flush()
    with pytest.raises(DataError, match="no space left on device"):
        recording.add(STATE, b"")
    with pytest.raises(DataError, match="no space left on device"):
        recording.close()
    with pytest.raises(DataError, match="is truncated"):
        sign_proof(tmp_path / "proof", SIGNER)


def test_leaves_file_must_have_the_expected_length(tmp_path):
    (tmp_path / "leaves").write_bytes(bytes(96))
    assert read_leaves(tmp_path / "leaves", 3) == [bytes(32)] * 3
    for count, says in ((4, "truncated"), (2, "more than 64 bytes")):
        with pytest.raises(DataError, match=says):
            read_leaves(tmp_path / "leaves", count)
