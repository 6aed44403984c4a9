from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cli.proof_arguments import describe_outcome
from quorate.core.errors import DataError
from quorate.proofs.determinism import current_determinism
from quorate.proofs.dispute import Prover, dispute, settle
from quorate.proofs.procedure import make_job
from quorate.proofs.state import digest_of_state
from tests.proofs.loops import EVERY, NONCE, loop, step, train


def forged_from(first: int):
    """Return a loop's body that computes wrong steps from one on."""
    done = 0

    def body(model, optimizer, x, y):
        nonlocal done
        done += 1
        step(model, optimizer, x if done < first else 0.5 * x, y)

    return body


class Counting:
    """A procedure that counts recomputed steps."""

    def __init__(self, procedure):
        self._procedure, self.recomputed = procedure, 0

    def __getattr__(self, name):
        return getattr(self._procedure, name)

    def replay(self, state, first, last, rand, every):
        self.recomputed += last - first
        return self._procedure.replay(state, first, last, rand, every)


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, 5, 8, 9, 22])
def test_finds_the_first_wrong_step_by_bisection_and_recomputes_only_this_step(first, tmp_path):
    train(tmp_path / "honest")
    train(tmp_path / "forged", body=forged_from(first))
    provers = [Prover(tmp_path / name, loop()) for name in ("forged", "honest")]
    referee = Counting(loop())
    outcome = dispute(*provers, referee, provers[0].claim.job)
    # the forger recomputes states between checkpoints honestly, so that the first difference is at its next checkpoint
    assert outcome.step == min(-(-first // EVERY) * EVERY, 22)
    assert outcome.correct == (False, True)
    assert outcome.comparisons <= 5
    assert referee.recomputed == 1


def test_equal_results_need_no_bisection(tmp_path):
    train(tmp_path / "one")
    train(tmp_path / "two")
    outcome = dispute(
        *(Prover(tmp_path / name, loop()) for name in ("one", "two")), loop(), make_job(loop(), NONCE, EVERY)
    )
    assert (outcome.step, outcome.correct) == (None, (True, True))


class Party:
    """A party that can send forged digests."""

    def __init__(self, states, forged=None):
        self._states, self._forged = states, forged or {}

    def digest(self, at):
        return self._forged.get(at) or digest_of_state(self._states[at])

    def state(self, at):
        return self._states[at]


def states_of(body=step):
    procedure, rand = loop(body=body), make_job(loop(), NONCE, EVERY).rand
    states = [procedure.begin(rand)]
    for at in range(procedure.steps):
        states.append(procedure.replay(states[-1], at, at + 1, rand, EVERY))
    return states


@pytest.mark.integration
def test_both_can_be_wrong_and_the_initial_weights_can_be_disputed():
    job = make_job(loop(), NONCE, EVERY)
    one, two = (Party(states_of(forged_from(first))) for first in (6, 9))
    outcome = dispute(one, two, loop(), job)
    assert (outcome.step, outcome.correct) == (6, (False, True))
    strange = Party([{name: each + 1 for name, each in state.items()} for state in states_of()])
    outcome = dispute(strange, Party(states_of()), loop(), job)
    assert (outcome.step, outcome.correct) == (0, (False, True))


def test_a_party_must_provide_the_state_of_its_digest():
    made_up = {at: bytes([at]) * 32 for at in range(1, 22)}
    others = [Party(states_of(forged_from(22)), made_up), Party(states_of(), made_up)]
    with pytest.raises(DataError, match="neither worker provides the state after step 21"):
        dispute(*others, loop(), make_job(loop(), NONCE, EVERY))


@pytest.mark.integration
def test_of_two_forgers_the_later_one_is_called_correct_in_the_recomputed_steps_only(tmp_path):
    for name, first in (("early", 6), ("late", 15)):
        train(tmp_path / name, body=forged_from(first))
    outcome = settle(*(Prover(tmp_path / name, loop()) for name in ("early", "late")), loop())
    assert (outcome.correct, outcome.recomputed) == ((False, True), range(5, 9))
    lines = list(describe_outcome(outcome, (Path("early"), Path("late")), 22))
    assert lines[1:3] == ["early: INCORRECT", "late: correct in steps 5 to 8; only this was checked"]
    assert lines[3].startswith("other steps may be forged")
    outcome = settle(*(Prover(tmp_path / "late", loop()) for _ in range(2)), loop())
    assert "no step was recomputed" in next(describe_outcome(outcome, (Path("late"),) * 2, 22))


@pytest.mark.integration
def test_a_dispute_blames_nobody_for_altered_leaves_or_for_other_rounding(tmp_path, monkeypatch):
    train(tmp_path / "one")
    train(tmp_path / "two", body=forged_from(5))
    mine = replace(current_determinism(), arithmetic="other")
    monkeypatch.setattr("quorate.proofs.verification.current_determinism", lambda device: mine)
    with pytest.raises(DataError, match="may be honest: this machine rounds differently"):
        settle(*(Prover(tmp_path / name, loop()) for name in ("one", "two")), loop())
    (tmp_path / "two" / "leaves").write_bytes((tmp_path / "one" / "leaves").read_bytes())
    with pytest.raises(DataError, match="is not the proof that its worker has signed"):
        settle(*(Prover(tmp_path / name, loop()) for name in ("one", "two")), loop())


def test_a_dispute_is_refused_in_another_determinism_class(tmp_path, monkeypatch):
    train(tmp_path / "one")
    train(tmp_path / "two", body=forged_from(5))
    provers = [Prover(tmp_path / name, loop()) for name in ("one", "two")]
    assert settle(*provers, loop()).correct == (True, False)
    mine = current_determinism()
    monkeypatch.setattr("quorate.proofs.dispute.current_determinism", lambda device: replace(mine, vectors="Z"))
    with pytest.raises(DataError, match="another determinism class: vectors"):
        settle(*provers, loop())
