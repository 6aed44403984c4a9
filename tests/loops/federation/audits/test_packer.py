from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load

from quorate.core.errors import QuorateError, RunError
from quorate.loops.federation.audits.packer import AuditedPacker
from quorate.loops.federation.audits.periods import LABEL, Claim, commit, describe_case
from quorate.loops.federation.questions import read_bytes, write_bytes
from quorate.programs.rounds.packer import Packer
from quorate.proofs.state import digest_of_state
from tests.loops.federation.audits.parts import KEY, SETTINGS, SIGNER, make_loop, make_trainee, to_lists
from tests.loops.federation.masks.parts import (
    CONTEXT,
    encode,
    make_fragment,
    make_update,
)


class Worker:
    def __init__(self):
        self.trainee = make_trainee(make_loop())
        self.common = {"parameters": torch.tensor([30.0, 50.0])}
        self.inner = Mock(wraps=Packer(), opening=b"masks", make_replica=Mock())
        self.packer = AuditedPacker(self.inner, self.trainee, 2, SIGNER, SETTINGS)
        self.replica = self.packer.make_replica(None, self.trainee.parts, self.common["parameters"])
        self.on_load = Mock()

    def train(self, *steps):
        return [self.packer.take_step(each, self.common, self.on_load) for each in steps]

    def send(self, sequence=1):
        update = make_update(sequence=sequence)
        buckets = self.packer.choose_buckets(0, make_fragment(0, 2), update)
        if buckets is None:
            return None
        return self.packer.pack(0, self.replica.encode(buckets, CONTEXT), {}, update)

    def open(self, sequence):
        reply = self.packer.open({"sequence": write_bytes(sequence)})
        return load(KEY.open(read_bytes(reply, "opening"), LABEL))


def test_a_step_has_the_batch_of_its_worker_and_the_runs_seed():
    worker = Worker()
    assert worker.train(3) == [worker.trainee.take_step(3, 2, SETTINGS.seed)]


def test_a_round_changes_the_model_only_with_the_next_period():
    worker = Worker()
    digest = digest_of_state(worker.common).hex()
    worker.train(0)
    worker.replica.merge(encode(make_fragment(0, 1, 2), [1, 2]), None, False)
    worker.replica.merge(None, None, False)
    worker.train(2)
    upload = worker.send()
    assert upload["0.0"][0].tolist() == [2.5 * 3, 2.5 * 4]
    claim = Claim.read(upload)
    assert (claim.model, claim.steps, claim.before, claim.threads) == (digest, (0, 2), "", torch.get_num_threads())
    assert worker.send() is None
    worker.train(3)
    assert worker.trainee.parts.read()["parameters"].tolist() == [29 - 1.75 * 3, 48 - 1.75 * 4]
    assert worker.on_load.call_count == 2
    assert Claim.read(worker.send()).before == claim.after


def test_only_the_last_period_is_opened():
    worker = Worker()
    with pytest.raises(QuorateError, match="has not sent"):
        worker.open(b"1")
    worker.train(0)
    worker.send()
    worker.replica.replace_common(torch.tensor([7.0, 8.0]))
    worker.train(1)
    worker.send(sequence=2)
    worker.train(2)
    opening = worker.open(b"2")
    del opening["secrets"]
    assert to_lists(opening) == {
        "model/parameters": [7, 8],
        "before/0/momentum_buffer": [3],
        "before/1/momentum_buffer": [4],
        "after/0/momentum_buffer": [4.5],
        "after/1/momentum_buffer": [6],
    }
    with pytest.raises(QuorateError, match="has not sent"):
        worker.open(b"1")


def test_a_dropped_change_is_followed_by_a_new_optimizer():
    worker = Worker()
    worker.train(0)
    worker.send()
    for drop in (worker.replica.forget_changes, partial(worker.replica.take_back, None, False)):
        worker.train(1)
        drop()
        assert worker.packer.choose_buckets(0, make_fragment(0, 2), make_update()) is None
        worker.train(2)
        upload = worker.send()
        assert upload["0.0"][0].tolist() == [3, 4]
        assert (Claim.read(upload).before, Claim.read(upload).steps) == ("", (2,))


def test_a_period_goes_on_while_the_inner_packer_sends_nothing():
    worker = Worker()
    worker.inner.pack = Mock(side_effect=[None, {}])
    worker.train(0)
    assert worker.send() is None
    worker.train(1)
    assert Claim.read(worker.send()).steps == (0, 1)


def test_the_inner_packer_keeps_its_protections():
    worker = Worker()
    worker.inner.make_replica.assert_called_once()
    worker.inner.complete.return_value = "masked values"
    worker.inner.read_notices.return_value = [0]
    worker.inner.require_public_model.side_effect = RunError("own weights")
    assert worker.packer.complete(make_update(), {}) == "masked values"
    assert worker.packer.read_notices(None, {}) == [0]
    worker.packer.note_merge(0, None, make_update())
    worker.inner.note_merge.assert_called_once_with(0, None, make_update())
    with pytest.raises(RunError, match="own weights"):
        worker.packer.require_public_model()


def test_an_opening_has_the_signature_the_salt_and_the_secret_of_the_masks():
    worker = Worker()
    worker.train(0)
    upload = worker.send()
    signature, salt, secret = (bytes(each.tolist()) for each in worker.open(b"1")["secrets"].split([64, 32, 5]))
    assert signature == SIGNER.sign(describe_case(2, SETTINGS, make_update(), upload))
    assert commit(worker.trainee.read_optimizer(), salt) == Claim.read(upload).after
    assert secret == b"masks"
