from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from quorate.core.errors import DataError
from quorate.core.keys import Signer
from quorate.core.prng import Rand
from quorate.proofs import determinism, recorder
from quorate.proofs.challenge import Challenge
from quorate.proofs.claim import Claim, Platform
from quorate.proofs.determinism import current_determinism
from quorate.proofs.loop import Loop, reset_weights
from quorate.proofs.procedure import make_job
from quorate.proofs.response import Proof, ReceivedResponse, respond
from quorate.proofs.state import State, checkpoint_leaf, digest_of_state
from quorate.proofs.verification import Tolerance, Verdict, relative_distances, verify
from quorate.tasks import Data
from tests.proofs.loops import BATCH, EVERY, NONCE, SIGNER, STEPS, data, loop, sgd, step, train


@dataclass
class Forged:
    """A proof of arbitrary states, with valid commitments."""

    claim: Claim
    states: list[State]
    tree: recorder.Merkle

    @classmethod
    def of(cls, states: list[State], agreed: Loop, nonce: str = NONCE, signer: Signer = SIGNER) -> Forged:
        """Commit to states as if they were from the agreed training."""
        job = make_job(agreed, nonce, EVERY)
        leaves = [
            checkpoint_leaf(
                job.checkpoint_step(number),
                digest_of_state(state),
                agreed.drawn(job.checkpoint_step(number), job.checkpoint_step(number + 1), job.rand),
            )
            for number, state in enumerate(states)
        ]
        platform = Platform(**vars(current_determinism()))
        return cls(recorder.signed_claim(job, platform, leaves, signer), states, recorder.Merkle(leaves))

    def opening(self, number: int) -> list[bytes]:
        return self.tree.opening(number)

    def state(self, number: int, initial: State) -> State:
        return self.states[number]


def trained(loop: Loop, rand) -> list[State]:
    """Return the checkpoints of a training."""
    states = [loop.begin(rand)]
    for first in range(0, loop.steps, EVERY):
        states.append(loop.replay(states[-1], first, min(first + EVERY, loop.steps), rand, EVERY))
    return states


def checked(forged: Forged, agreed: Loop | None = None, **more) -> Verdict:
    segments = range(forged.claim.job.checkpoints - 1)
    return verify(forged.claim, forged, segments, agreed or loop(), nonce=NONCE, worker=SIGNER.public, **more)


def seed(agreed: Loop | None = None) -> Rand:
    return make_job(agreed or loop(), NONCE, EVERY).rand


def test_the_agreed_training_is_accepted():
    assert checked(Forged.of(trained(loop(), seed()), loop())).accepted


def other_data() -> Data:
    return Data(data().x + 0.01, data().y)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("really", "rand"),
    [
        (lambda: loop(samples=other_data()), None),
        (lambda: loop(lambda parameters: sgd(parameters, lr=1e-9)), None),
        (lambda: loop(lambda parameters: sgd(parameters, momentum=0.0)), None),
        (lambda: loop(body=lambda *_: None), None),
        (lambda: loop(), 7),
    ],
    ids=["other data", "infinitesimal learning rate", "no momentum", "no steps at all", "other seed"],
)
def test_another_training_is_refused(really, rand):
    forged = Forged.of(trained(really(), seed() if rand is None else Rand(rand)), loop())
    verdict = checked(forged)
    assert not verdict.accepted
    assert not verdict.errors or "do not follow from the seed" in verdict.errors[0]


def test_a_forged_segment_is_detected_and_named():
    states = trained(loop(), seed())
    states[3] = {name: each + 1e-6 if each.is_floating_point() else each for name, each in states[3].items()}
    verdict = checked(Forged.of(states, loop()))
    assert [segment.number for segment in verdict.segments if segment.error] == [2, 3]
    assert verdict.segments[2].error == "steps 9 to 12 give different bits"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("agreed", "says"),
    [
        (lambda: loop(lambda parameters: sgd(parameters, lr=0.2)), "`groups` is"),
        (lambda: loop(samples=other_data()), "it has different training data: 60 samples"),
        (lambda: loop(steps=STEPS + 1), f"it has {STEPS} steps, not {STEPS + 1}"),
        (lambda: loop(settings={"loss": "mse"}), "`settings` is {}, not"),
    ],
)
def test_a_claim_of_another_training_is_refused_without_computation(agreed, says):
    forged = Forged.of(trained(loop(), seed()), loop())
    verdict = checked(forged, agreed())
    assert any(says in error for error in verdict.errors)
    assert verdict.segments == ()


@pytest.mark.integration
def test_replayed_stolen_and_altered_claims_are_refused():
    states = trained(loop(), seed())
    forged = Forged.of(states, loop(), nonce="ff")
    assert "it has another nonce" in checked(forged).errors[0]
    assert "it is signed by" in checked(Forged.of(states, loop(), signer=Signer(bytes(32)))).errors[0]
    forged = Forged.of(states, loop())
    forged.claim = forged.claim.model_copy(update={"root": "0" * 64})
    assert "the signature is invalid" in checked(forged).errors[0]


def test_a_checkpoint_other_than_the_committed_one_is_refused():
    forged = Forged.of(trained(loop(), seed()), loop())
    forged.states[1:3] = reversed(forged.states[1:3])
    verdict = checked(forged)
    assert "is not the one that was committed to" in str(verdict.segments[1].error)


def test_a_model_that_was_inserted_by_one_forged_segment_and_never_changes_is_refused():
    def agreed() -> Loop:
        return loop(lambda parameters: torch.optim.RMSprop(parameters, lr=0.01))

    begun = agreed().begin(seed(agreed()))
    moved = agreed().replay(begun, 0, EVERY, seed(agreed()), EVERY)
    states = [begun]
    for last in (*range(EVERY, STEPS, EVERY), STEPS):
        ended = {name: torch.full_like(each, torch.inf) for name, each in moved.items() if "square_avg" in name}
        counted = {name: torch.tensor(float(last)) for name in moved if name.endswith("/step")}
        states.append({**moved, **ended, **counted})
    forged = Forged.of(states, agreed())
    verdict = verify(forged.claim, forged, [2, 4, 5], agreed(), nonce=NONCE)
    assert all(segment.error is None for segment in verdict.segments)
    assert not verdict.accepted
    assert "nothing changes in 3 of 3 segments, first in steps 9 to 12" in verdict.errors[0]


@pytest.mark.integration
def test_a_converged_training_is_accepted_if_all_of_it_was_recomputed():
    def agreed() -> Loop:
        return loop(partial(sgd, momentum=0.0), learning_rate=lambda step, size: float(step < 10))

    honest = Forged.of(trained(agreed(), seed(agreed())), agreed())
    assert not verify(honest.claim, honest, [4, 5], agreed(), nonce=NONCE).accepted
    assert checked(honest, agreed()).accepted


@pytest.mark.integration
def test_the_model_is_always_checked():
    honest, forged = (Forged.of(trained(loop(), seed()), loop()) for _ in range(2))
    assert verify(honest.claim, honest, [0], loop(), nonce=NONCE).accepted
    forged.states[-1] = forged.states[-2]
    verdict = verify(forged.claim, forged, [0], loop(), nonce=NONCE)
    assert verdict.errors == ("its last checkpoint is not the one that was committed to",)


@pytest.mark.integration
def test_a_state_that_breaks_the_training_is_invalid_and_raises_no_exception():
    states = trained(loop(), seed())
    states[2] = {**states[2], "rest/0/momentum_buffer": torch.zeros(7)}
    verdict = checked(Forged.of(states, loop()))
    assert "can't continue from the checkpoint of step 8" in str(verdict.segments[2].error)


def elsewhere(monkeypatch):
    """Simulate a processor of another determinism class."""
    mine = current_determinism()
    other = determinism.Determinism(**{**vars(mine), "vectors": "Z"})
    monkeypatch.setattr("quorate.proofs.verification.current_determinism", lambda device: other)


@pytest.mark.integration
def test_in_another_determinism_class_a_tolerance_is_needed_and_accepts_only_honest_trainings(monkeypatch):
    honest = Forged.of(trained(loop(), seed()), loop())
    lazy = Forged.of(trained(loop(body=lambda *_: None), seed()), loop())
    slow = Forged.of(trained(loop(body=half_a_step), seed()), loop())
    elsewhere(monkeypatch)
    with pytest.raises(DataError, match=r"in another determinism class: vectors \(\w+, here Z\)"):
        checked(honest)
    tolerance = Tolerance(0.01, 0.01)
    assert checked(honest, tolerance=tolerance).accepted
    assert not checked(honest, tolerance=tolerance).exact
    for forged in (lazy, slow):
        verdict = checked(forged, tolerance=tolerance)
        assert all(segment.error for segment in verdict.segments)


TOLERANCE = Tolerance(0.05, 0.05)


def pushed(share: float, segments, group: str = "weights/", agreed=loop) -> Forged:
    """Return a proof in which these segments change a group of tensors by a share more than they should."""
    procedure, rand = agreed(), seed(agreed())
    states = [procedure.begin(rand)]
    for number, first in enumerate(range(0, STEPS, EVERY)):
        end = dict(procedure.replay(states[-1], first, min(first + EVERY, STEPS), rand, EVERY))
        for name, each in end.items():
            if number in segments and group in name:
                end[name] = each + share * (each - states[-1][name] if group == "weights/" else each)
        states.append(end)
    return Forged.of(states, agreed())


@pytest.mark.parametrize("group", ["weights/", "rest/"])
@pytest.mark.parametrize(("share", "segments"), [(0.045, range(6)), (0.045, (1, 4)), (0.002, range(6))])
@pytest.mark.slow
def test_forgeries_within_the_tolerance_are_rejected_as_beyond_rounding(monkeypatch, share, segments, group):
    forged = pushed(share, segments, group)
    elsewhere(monkeypatch)
    verdict = checked(forged, tolerance=TOLERANCE)
    assert [each.number for each in verdict.outliers] == list(segments)
    assert (verdict.accepted, verdict.doubt) == (False, None)
    assert "than rounding explains" in verdict.errors[0]


@pytest.mark.integration
def test_a_large_tensor_does_not_hide_the_forgery_of_a_small_one(monkeypatch):
    forged = pushed(1.0, range(6), "5/exp_avg_sq", normalised)
    elsewhere(monkeypatch)
    verdict = verify(forged.claim, forged, [0, 1], normalised(), nonce=NONCE, tolerance=Tolerance(0.4, 0.4))
    assert max(each.rest_distance for each in verdict.segments) < 0.01
    assert len(verdict.outliers) == 2


@pytest.mark.integration
def test_a_single_outlier_is_accepted_and_reported_with_its_distance(monkeypatch):
    forged = pushed(0.03, [2])
    elsewhere(monkeypatch)
    verdict = checked(forged, tolerance=TOLERANCE)
    assert (verdict.accepted, verdict.exact, verdict.tolerance) == (True, False, TOLERANCE)
    assert [(each.number, each.distance) for each in verdict.outliers] == [(2, pytest.approx(0.03, rel=0.01))]
    assert not verify(forged.claim, forged, [2], loop(), nonce=NONCE, tolerance=TOLERANCE).accepted


def step_in_float64(model, optimizer, x, y):
    """Compute an honest step with other rounding errors."""
    optimizer.zero_grad()
    cross_entropy(model.double()(x.double()), y).backward()
    model.float()
    optimizer.step()


@pytest.mark.integration
def test_an_honest_worker_that_rounds_otherwise_is_accepted_but_not_bit_by_bit(monkeypatch):
    def initialize(model):
        reset_weights(model)
        for each in model.parameters():
            each.data.copy_(each.nextafter(torch.ones(())))

    honest = Forged.of(trained(loop(body=step_in_float64, initialize=initialize), seed()), loop())
    mine = replace(current_determinism(), arithmetic="other")
    monkeypatch.setattr("quorate.proofs.verification.current_determinism", lambda device: mine)
    verdict = checked(honest, tolerance=TOLERANCE)
    assert (verdict.accepted, verdict.exact, verdict.outliers) == (True, False, ())
    assert 0 < max(each.distance for each in verdict.segments) < 1e-4
    assert "rounds differently" in checked(honest).doubt
    assert "rounding alone" in checked(honest, tolerance=Tolerance(1e-12, 1e-12)).doubt


def test_a_tolerance_does_not_admit_other_initial_weights(monkeypatch):
    def initialize(model):
        reset_weights(model)
        model[0].weight.data[0, 0] += 0.001

    forged = Forged.of(trained(loop(initialize=initialize), seed()), loop())
    elsewhere(monkeypatch)
    verdict = checked(forged, tolerance=TOLERANCE)
    assert ("do not follow from the seed" in verdict.errors[0], verdict.doubt) == (True, None)


@pytest.mark.integration
def test_missing_checkpoints_on_another_platform_give_doubt_not_rejection(tmp_path, monkeypatch):
    train(tmp_path / "proof", body=step_in_float64)
    proof = Proof(tmp_path / "proof", loop())
    elsewhere(monkeypatch)
    for ends in (False, True):
        challenge = Challenge(claim=proof.claim.id, parts=[2], ends=ends)
        respond(proof, challenge, tmp_path / str(ends))
        response = ReceivedResponse(tmp_path / str(ends), challenge)
        verdict = verify(proof.claim, response, [2], loop(), nonce=NONCE, tolerance=TOLERANCE)
        assert verdict.accepted if ends else "--ends" in verdict.doubt
    (tmp_path / "proof" / "checkpoints" / "0000000002.safetensors").unlink()
    assert "--ends" in verify(proof.claim, proof, [2], loop(), nonce=NONCE, tolerance=TOLERANCE).doubt


def test_counters_do_not_hide_the_distance_of_other_tensors():
    procedure = normalised()
    before = procedure.begin(seed())
    mine = procedure.replay(before, 0, EVERY, seed(), EVERY)
    assert any("num_batches_tracked" in name for name in mine)
    moved = {name: 2 * each if each.dim() else each for name, each in mine.items()}
    weights, rest = relative_distances(before, mine, moved)
    assert weights > 1
    assert rest == pytest.approx(1)
    counted = {name: each + 1 if name.endswith("step") else each for name, each in mine.items()}
    assert relative_distances(before, mine, counted) == (0, 1 / EVERY)


def normalised() -> Loop:
    module = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 2))
    return Loop(module, torch.optim.Adam(module.parameters()), data(), step, steps=STEPS, batch=BATCH)


def half_a_step(model, optimizer, x, y):
    optimizer.zero_grad()
    (0.5 * cross_entropy(model(x), y)).backward()
    optimizer.step()


def test_a_folder_with_an_altered_checkpoint_is_refused(tmp_path: Path):
    train(tmp_path / "proof")
    checkpoint = tmp_path / "proof" / "checkpoints" / "0000000002.safetensors"
    content = bytearray(checkpoint.read_bytes())
    content[-1] ^= 1
    checkpoint.write_bytes(content)
    proof = Proof(tmp_path / "proof", loop())
    verdict = verify(proof.claim, proof, [1, 2], loop(), nonce=NONCE)
    assert [segment.error is None for segment in verdict.segments] == [True, False]


@pytest.mark.integration
def test_a_model_with_running_statistics_is_proven_with_them():
    forged = Forged.of(trained(normalised(), seed(normalised())), normalised())
    assert checked(forged, normalised()).accepted
    module = normalised().model
    module.load_state_dict(normalised().model_at(forged.states[-1]))
    assert int(module[1].num_batches_tracked) == STEPS
