from __future__ import annotations

import warnings
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from quorate.core.errors import DataError, QuorateWarning
from quorate.core.prng import Rand
from quorate.core.shared_models import mark_shared
from quorate.proofs import claim as claims
from quorate.proofs import recorder
from quorate.proofs.challenge import Challenge
from quorate.proofs.claim import Claim, read_document
from quorate.proofs.dispute import Prover, settle
from quorate.proofs.loop import Loop, record, reset_weights
from quorate.proofs.procedure import _match_release, data_root, make_job
from quorate.proofs.response import Proof, respond
from quorate.proofs.verification import claim_errors, verify
from quorate.tasks import Data
from quorate.tasks.data.samples import Samples
from tests.conformance.trust_forms import Lora
from tests.proofs.loops import BATCH, EVERY, NONCE, SIGNER, STEPS, data, loop, model, sgd, step, train


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01, amsgrad=True)


def plain(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("make", [sgd, adam, plain])
@pytest.mark.parametrize("more", [{}, {"compress": True}, {"disk_limit": 5_000}])
def test_an_honest_loop_is_accepted_in_all_segments(make, more, tmp_path):
    train(tmp_path / "proof", make, **more)
    proof = Proof(tmp_path / "proof", loop(make))
    segments = range(proof.claim.job.checkpoints - 1)
    assert len(segments) == 6
    verdict = verify(proof.claim, proof, segments, loop(make), nonce=NONCE, worker=SIGNER.public)
    assert verdict.accepted, verdict
    assert verdict.exact
    assert verdict.cost == 1


@pytest.mark.integration
def test_a_data_set_has_the_root_of_its_tensors():
    pairs = list(zip(data().x, data().y.tolist(), strict=True))
    assert data_root(loop(samples=pairs).data) == data_root(data())
    pairs[-1] = pairs[0]
    assert data_root(loop(samples=pairs).data) != data_root(data())


@pytest.mark.parametrize("targets", [{}, {"labels": 1}])
def test_a_dict_batch_reaches_the_step_as_keywords(targets):
    rows = [{"input_ids": [3, 4], "attention_mask": [1, 0], **targets}] * BATCH
    ((x, y),) = loop(samples=torch.utils.data.DataLoader(rows)).batches(5, 6, Rand(0))
    assert {name: each[0].tolist() for name, each in x.items()} == {"input_ids": [3, 4], "attention_mask": [1, 0]}
    assert y.tolist() == [1] * BATCH if targets else y is None


def test_weights_are_not_drawn_silently(tmp_path):
    with pytest.raises(DataError, match="`initialize` is missing"):
        train(tmp_path, initialize=None)


def adapted(base=0.5, **more):
    """Return a loop with a given frozen layer, and an adapter that differs in each call."""
    module = Lora()
    for each in module.base.parameters():
        each.fill_(base)
    return Loop(module, sgd(module.parameters()), data(), step, steps=2, batch=BATCH, **more)


def record_adapted(out, initialize="trainable"):
    own = adapted()
    given = {"steps": 2, "batch": BATCH, "out": out, "signer": SIGNER, "initialize": initialize}
    with record(own.model, own.optimizer, data(), **given) as batches:
        for x, y in batches:
            step(own.model, own.optimizer, x, y)
    return Proof(out, adapted())


def test_frozen_weights_and_an_adapters_zeros_are_kept_and_agreed_on(tmp_path):
    proof = record_adapted(tmp_path)
    assert proof.state(1)["weights/base.weight"].eq(0.5).all()
    assert not proof.state(0)["weights/up.weight"].any()
    for _ in range(2):  # the first replay overwrites the verifier's model
        assert verify(proof.claim, proof, [0], proof.procedure).accepted
    assert "kept_weights" in verify(proof.claim, proof, [0], adapted(base=0.25)).errors[0]


def test_only_an_earlier_release_may_have_drawn_frozen_weights(tmp_path, monkeypatch):
    proof = record_adapted(tmp_path / "new", initialize=reset_weights)
    assert not verify(proof.claim, proof, [0], adapted()).accepted
    monkeypatch.setattr(recorder, "VERSION", "0.6.0")
    proof = record_adapted(tmp_path / "old", initialize=reset_weights)
    with pytest.warns(QuorateWarning, match="replaced frozen weights"):
        assert verify(proof.claim, proof, [0], adapted()).accepted
    assert not verify(proof.claim, proof, [0], adapted(initialize="trainable")).accepted


@pytest.mark.integration
def test_an_interrupted_loop_is_resumed_and_ends_with_the_same_bits(tmp_path):
    whole = train(tmp_path / "whole")
    for until in (3, 10, 17):
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path / "torn", until=until)
        assert not (tmp_path / "torn" / claims.FILE).exists()
    torn = train(tmp_path / "torn")
    for one, other in zip(whole.parameters(), torn.parameters(), strict=True):
        assert torch.equal(one, other)
    roots = [read_document(tmp_path / name / claims.FILE, Claim).root for name in ("whole", "torn")]
    assert roots[0] == roots[1]


@pytest.mark.integration
def test_an_incomplete_leaf_and_its_checkpoint_are_recomputed(tmp_path):
    train(tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "torn", until=17)
    leaves = tmp_path / "torn" / "leaves"
    leaves.write_bytes(leaves.read_bytes()[:-5])
    train(tmp_path / "torn")
    assert leaves.read_bytes() == (tmp_path / "whole" / "leaves").read_bytes()


def test_the_loop_uses_every_sample_once_per_epoch_and_restores_torch_s_random_state(tmp_path):
    module, samples = model(), data(n=16)
    optimizer, seen = sgd(module.parameters()), []
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    with record(
        module, optimizer, samples, steps=4, batch=BATCH, out=tmp_path / "p", signer=SIGNER, initialize="trainable"
    ) as recording:
        for x, y in recording:
            seen += x[:, 0].tolist()
            step(module, optimizer, x, y)
    assert sorted(seen) == sorted(samples.x[:, 0].tolist() * 2)
    assert torch.equal(torch.rand(3), expected)


def test_a_loop_that_ends_early_gives_no_proof(tmp_path):
    module = model()
    recording = record(
        module,
        sgd(module.parameters()),
        data(),
        steps=9,
        batch=BATCH,
        out=tmp_path,
        signer=SIGNER,
        initialize="trainable",
    )
    next(iter(recording.__enter__()))
    with pytest.raises(DataError, match="the loop has ended after 0 of 9 steps"):
        recording.__exit__(None, None, None)


def test_a_folder_has_one_proof(tmp_path):
    train(tmp_path / "proof")
    with pytest.raises(DataError, match="has a finished proof"):
        train(tmp_path / "proof")
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "other", until=9)
    with pytest.raises(DataError, match="has an unfinished proof of another training"):
        train(tmp_path / "other", every=EVERY + 1)


def test_another_nonce_gives_another_seed(tmp_path):
    train(tmp_path / "one")
    train(tmp_path / "two", nonce="ff")
    one, two = (read_document(tmp_path / name / claims.FILE, Claim).job.rand for name in ("one", "two"))
    assert one != two


def strided():
    module = model()
    module[0].weight = nn.Parameter(module[0].weight.detach().t().contiguous().t())
    return module


def tried():
    module = model()
    cross_entropy(module(data().x), data().y).backward()
    return module


def gradients_dropped_last(module, optimizer, x, y):
    cross_entropy(module(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()


@pytest.mark.integration
@pytest.mark.parametrize("made", [strided, tried])
def test_memory_layout_and_earlier_gradients_have_no_effect(made, tmp_path):
    module, other, given = made(), strided() if made is strided else model(), {"steps": STEPS, "batch": BATCH}
    optimizer = adam(module.parameters())
    with record(
        module, optimizer, data(), out=tmp_path / "proof", signer=SIGNER, every=EVERY, initialize="trainable", **given
    ) as recording:
        for x, y in recording:
            gradients_dropped_last(module, optimizer, x, y)
    agreed = Loop(other, adam(other.parameters()), data(), gradients_dropped_last, **given)
    proof = Proof(tmp_path / "proof", agreed)
    assert verify(proof.claim, proof, range(6), agreed).accepted


def test_a_layer_without_a_default_initialisation_needs_a_function():
    class Own(nn.Module):
        def __init__(self):
            super().__init__()
            self.scale = nn.Parameter(torch.ones(2))

    with pytest.raises(DataError, match="`0` has parameters, but no method `reset_parameters`"):
        reset_weights(nn.Sequential(Own(), nn.Linear(2, 2)))


def test_keep_begins_with_the_given_weights_also_after_a_state_was_loaded():
    own = loop(initialize="keep")
    given = own.state()
    own.load({name: each + 1 for name, each in given.items()})
    torch.testing.assert_close(own.begin(Rand(0)), given, rtol=0, atol=0)


def test_a_rejection_for_other_frozen_weights_names_a_remedy_that_works(tmp_path):
    claim = record_adapted(tmp_path / "kept").claim
    assert "initialize=quorate.proofs.loop.reset_weights" in claim_errors(claim, adapted(base=0.25), "", None)[-1]
    claim = record_adapted(tmp_path / "drawn", initialize=reset_weights).claim
    agreed = adapted(base=0.25, initialize=reset_weights)
    assert verify(claim, Proof(tmp_path / "drawn", agreed), [0], agreed).accepted


def test_a_function_initializes_frozen_weights_too():
    own = adapted(initialize=lambda module: module.base.weight.fill_(3))
    assert own.begin(Rand(0))["weights/base.weight"].eq(3).all()
    assert "kept_weights" not in own.declared


def test_parameters_are_drawn_only_if_the_optimizer_has_them():
    assert "kept_weights" not in loop().declared
    for first, count in ((0, 4), (3, 1)):
        own = loop(lambda parameters, first=first: sgd(list(parameters)[first:]))
        one, other = (own.begin(Rand(seed)) for seed in (1, 2))
        assert sum(not one[name].equal(other[name]) for name in one) == count


def test_an_unknown_initialisation_is_refused():
    with pytest.raises(DataError, match="`initialize` is 'kept'"):
        loop(initialize="kept")


@pytest.mark.parametrize(("version", "is_earlier"), [("", True), ("0.6.9", True), ("0.7.0", False)])
def test_the_earlier_rule_applies_only_to_a_copy_and_to_proofs_without_kept_weights(version, is_earlier):
    for own in (adapted(), loop()):
        assert _match_release(own, SimpleNamespace(quorate=version, job=make_job(own, "", 2))) is own
    own = adapted()
    with warnings.catch_warnings(action="ignore"):
        matched = _match_release(own, SimpleNamespace(quorate=version, job=SimpleNamespace(declared={})))
    assert ("kept_weights" not in matched.declared) == is_earlier
    assert "kept_weights" in own.declared


@pytest.mark.filterwarnings("ignore:this proof is of version 0.6")
def test_a_proof_of_an_earlier_release_is_resumed_answered_and_disputed_by_its_rule(tmp_path, monkeypatch):
    monkeypatch.setattr(recorder, "VERSION", "0.6.0")
    own = adapted()
    out = tmp_path / "proof"
    settings = {"steps": 2, "batch": BATCH, "out": out, "signer": SIGNER, "initialize": reset_weights}
    with pytest.raises(DataError, match="after 0 of 2"), record(own.model, own.optimizer, data(), **settings):
        pass
    proof = record_adapted(out, initialize=None)
    assert not claim_errors(proof.claim, adapted(), "", None)
    respond(proof, Challenge(claim=proof.claim.id, parts=[0]), tmp_path / "answer")
    assert settle(Prover(out, adapted()), Prover(out, adapted()), adapted()).step is None


def test_a_shared_model_is_refused_before_its_weights_are_drawn(tmp_path):
    own = loop()
    recording = record(own.model, own.optimizer, data(), steps=2, batch=BATCH, out=tmp_path, signer=SIGNER)
    with mark_shared(own.model), pytest.raises(DataError, match="no verifier could replay"), recording:
        pass


def test_random_transforms_differ_between_steps_and_repeat_in_a_replay():
    own = loop(samples=Samples(range(BATCH), lambda rows: (torch.rand(len(rows)), torch.tensor(rows))))
    first, second = (x for x, _ in own.batches(0, 2, Rand(0)))
    assert not first.equal(second)
    assert next(own.batches(1, 2, Rand(0)))[0].equal(second)


class Rescaled(Data):
    def take(self, *arguments):
        x, y = super().take(*arguments)
        return x / 255, y


def test_all_forms_of_data_keep_their_stored_values_and_sampling_weights():
    x = torch.arange(12.0)
    weights = torch.eye(12)[5]
    pairs = torch.utils.data.TensorDataset(x, -x)
    for samples in (
        Rescaled(x, -x, None, weights),
        Samples(pairs, sampling_weights=weights),
        Samples(pairs, tuple, sampling_weights=weights, takes_lists=True),
    ):
        (batch,) = loop(samples=samples).batches(0, 1, Rand(0))
        assert [each.tolist() for each in batch] == [[5] * BATCH, [-5] * BATCH]
