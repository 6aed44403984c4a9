"""Simulated federations with encrypted proofs."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file

from quorate.core.errors import RunError
from quorate.core.jsonl import read_lines
from quorate.core.messages import Ragged
from quorate.core.prng import Rand
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.federated.encrypted_proofs import key_holder
from quorate.federated.encrypted_proofs.statements import plan_training
from quorate.federated.encrypted_proofs.uploads import COMMITTED, ProvenUpdates
from quorate.federated.local import train
from quorate.federated.round_log import read_rounds
from quorate.privacy.secure_aggregation import Refused
from quorate.runs import run as runs
from quorate.runs.report.page import write_report
from tests.federated.encrypted_proofs.federation import simulate

pytestmark = pytest.mark.integration
PLAIN = {"secure_aggregation": False}


def read_parameters(folder):
    return load_file(folder / "parameters.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": {"name": "fed_sgd"}},
        {
            "task": {"hidden": 3},
            "algorithm": {"name": "fed_prox", "mu": 0.5},
            "optimizer": {"momentum": 0.5, "weight_decay": 0.1},
            "learning_rate": {"name": "cosine", "steps": 2},
            "program": {"cohort": 3, "held_out": 0.2},
        },
    ],
)
def test_the_model_is_that_of_plain_training(tmp_path, changes):
    result = simulate(tmp_path / "proofs", **changes)
    simulate(tmp_path / "plain", privacy=PLAIN, **changes)
    assert not result.get("excluded")
    torch.testing.assert_close(*(read_parameters(tmp_path / each) for each in ("proofs", "plain")), rtol=0, atol=1e-5)
    found, expected = (read_lines(tmp_path / each / "metrics.jsonl") for each in ("proofs", "plain"))
    assert [each["checked"] for each in found] == [each["clients"] for each in expected]
    assert [each["train_loss"] for each in found] == pytest.approx([each["train_loss"] for each in expected], abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("attack", "round"), [("sign_flip", 1), ("replay", 2)])
def test_a_forger_is_excluded_before_its_update_is_summed(tmp_path, attack, round):
    result = simulate(tmp_path, attack={"name": attack}, adversary={"ranks": [2], "knowledge": "own"})
    assert result["excluded"] == [2]
    assert [each["accepted"] for each in read_rounds(tmp_path)] == [[0, 1, 2, 3]] * (round - 1) + [[0, 1, 3]] * (
        3 - round
    )
    page = write_report([tmp_path], tmp_path / "page.html").read_text()
    for words in ("Excluded clients", f"in round {round}: its encrypted proof has failed", "No third party"):
        assert words in page


def test_a_run_ends_at_once_if_exclusions_leave_too_few_clients_for_a_sum(tmp_path):
    with pytest.raises(RunError, match=r"only 2 of 4 clients are left, .* failed proof: client 1, client 2"):
        simulate(tmp_path, attack={"name": "sign_flip"}, adversary={"ranks": [1, 2], "knowledge": "own"})


@pytest.mark.slow
def test_a_client_that_crashes_is_no_forger(tmp_path):
    attack = {"attack": {"name": "crash"}, "adversary": {"ranks": [2], "knowledge": "own"}}
    assert not simulate(tmp_path, program={"rounds": 1}, **attack).get("excluded")
    assert read_rounds(tmp_path)[0]["accepted"] == [0, 1, 3]


@pytest.mark.slow
def test_rows_are_proven_to_be_those_committed_but_not_to_be_true(tmp_path):
    attack = {"attack": {"name": "label_flip"}, "adversary": {"ranks": [2], "knowledge": "own"}}
    assert not simulate(tmp_path, program={"rounds": 1}, **attack).get("excluded")


@pytest.mark.slow
def test_a_client_that_reports_far_too_many_rows_does_not_stop_the_others(tmp_path, monkeypatch):
    facts = FederationSimulator.facts
    monkeypatch.setattr(FederationSimulator, "facts", lambda self, n: {"samples": 1e9} if n == 2 else facts(self, n))
    simulate(tmp_path, program={"rounds": 1})
    assert {0, 1, 3} <= set(read_rounds(tmp_path)[0]["accepted"])


@pytest.mark.slow
def test_only_a_share_of_the_uploads_is_checked(tmp_path):
    simulate(tmp_path, privacy={"secure_aggregation": {"name": "encrypted_proofs", "share": 0.4}})
    lines = read_lines(tmp_path / "metrics.jsonl")
    assert 0 < sum(each["checked"] for each in lines) < sum(each["clients"] for each in lines) == 8


@pytest.mark.slow
def test_a_run_ends_without_verdicts_and_is_resumed_to_the_same_bits(tmp_path, monkeypatch):
    expected, answer = simulate(tmp_path / "whole"), key_holder.answer_queries

    def answer_in_first_round(queries, limit, own):
        if own.round:
            raise Refused("out of order")
        return answer(queries, limit, own)

    with monkeypatch.context() as patch:
        patch.setattr(key_holder, "answer_queries", answer_in_first_round)
        with pytest.raises(RunError, match=r"round 2 needs the key holder, client 0, .* out of order"):
            simulate(tmp_path / "broken", record={"checkpoint": 1})
    assert [each["refused"] for each in read_rounds(tmp_path / "broken")] == [[]]
    result = runs.resume(tmp_path / "broken")
    assert result["parameters_sha256"] == expected["parameters_sha256"]
    assert not result.get("excluded")


@pytest.mark.slow
def test_other_rows_unsigned_ciphertexts_and_other_batches_are_refused(tmp_path, monkeypatch):
    make_upload = ProvenUpdates.make_upload

    def deviate(self, update, numbers, request, local, own):
        if (own.number, request.round) == (3, 1):  # encrypts its rows anew, and signs them
            request = replace(request, tensors={**request.tensors, COMMITTED: (torch.zeros(6),)})
        if (own.number, request.round) == (5, 1):  # an honest client with another seed
            local = replace(local, rand=Rand(1))
            parameters = request.tensors["parameters"][0]
            work = plan_training(self.algorithm, local, parameters)
            update = parameters - train(self.training.gradient, local.layout, work).parameters
        messages, numbers = make_upload(self, update, numbers, request, local, own)
        if (own.number, request.round) == (4, 1):
            receipt, update, witness, rows = messages["protected"]
            messages = {"protected": Ragged((receipt, update.flip(-1), witness, rows))}
        return messages, numbers

    monkeypatch.setattr(ProvenUpdates, "make_upload", deviate)
    simulate(tmp_path, workers=6, program={"cohort": 6})
    last = read_rounds(tmp_path)[-1]
    assert last["accepted"] == [0, 1, 2]
    assert {each["client"]: each["why"] for each in last["refused"]} == {
        3: "it sends other rows than those to which it has committed in round 1",
        4: "its ciphertexts are not those that it has signed",
        5: (
            "it proves a different training procedure than the server's: compare the recipes, `l2`, and versions of"
            " torch"
        ),
    }
