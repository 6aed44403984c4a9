"""Checks draw from the system's generator. Each forgery here is so large that it passes fewer than 1 in 10^6 tests."""

import math
from dataclasses import replace

import pytest
import torch

from benchmarks.proofs.encrypted_forgeries import FORGERIES, make_cases
from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs import ckks, prover
from quorate.privacy.encrypted_proofs.circuit import Circuit
from quorate.privacy.encrypted_proofs.key_holder import answer_query, read_result
from quorate.privacy.encrypted_proofs.statement import Proof
from quorate.privacy.encrypted_proofs.verifier import compute_tolerance, make_query

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def case(keys):
    return make_cases(keys[0])[0]


@pytest.fixture(scope="module")
def rows(case):
    return prover.encrypt_rows(case.table, case.public_keys)


def is_found(case, rows, proof, secret, checks=2):
    return not all(
        answer_query(make_query(case.statement, rows, proof, case.public_keys), secret) for _ in range(checks)
    )


def add_constant(ciphertexts, number):
    """Return ciphertexts whose first one has an integer added to its plaintext polynomial."""
    changed, primes = ciphertexts.clone(), ckks.load_context().primes[:3]
    constant = torch.tensor([number % prime for prime in primes])[:, None].expand(3, ckks.RING)
    changed[0, 0] = ckks.add_residues(changed[0, 0], constant)
    return changed


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORGERIES)
def test_forgeries_are_found(keys, case, rows, kind):
    assert is_found(case, rows, FORGERIES[kind](case), keys[1], checks=3)


@pytest.mark.slow
def test_the_result_has_the_length_of_the_forgery_and_honest_noise_is_as_estimated(keys, case, rows, monkeypatch):
    estimates, estimate = [], prover._estimate_noise
    monkeypatch.setattr(prover, "_estimate_noise", lambda circuit: estimates.append(estimate(circuit)) or 0.0)
    error = torch.full((31,), 1e-3 / 31**0.5)
    honest, of_empty_slots = case.prove(), ckks.NOISE * (2 * ckks.SLOTS * sum(case.statement.counts)) ** 0.5
    noise = math.hypot(estimates[0], of_empty_slots)
    for proof, expected in ((honest, noise), (case.prove(forge=lambda update: update + error), 1e-3)):
        queries = [make_query(case.statement, rows, proof, case.public_keys) for _ in range(12)]
        results = torch.tensor([read_result(query, keys[1]) / query.limit.item() for query in queries])
        assert 0.12 < results.square().mean().sqrt() * compute_tolerance(case.statement) / expected < 2.6


def test_half_of_the_modulus_in_an_update_is_always_found(keys, case, rows):
    """It would pass every second linear test, and ruin the sum."""
    first, second, third = ckks.load_context().primes[:3]
    update, witness = case.prove()
    forged = Proof(add_constant(update, (first * second * third + 1) // 2), witness)
    assert all(is_found(case, rows, forged, keys[1], checks=1) for _ in range(8))


def test_a_witness_that_could_wrap_around_fails_the_test_of_its_size(keys, case, rows):
    update, witness = case.prove()
    for number, passes in ((2**60, True), (2**85, False)):
        query = make_query(case.statement, rows, Proof(update, add_constant(witness, number)), case.public_keys)
        assert answer_query(query._replace(limit=torch.tensor([float("inf")])), keys[1]) == passes


def test_an_imaginary_root_does_not_prove_that_an_update_is_in_range(keys, case, rows, monkeypatch):
    narrow, roots = replace(case, statement=replace(case.statement, value_range=0.01)), []

    def take_any_root(circuit, expression):
        root = expression.detach().to(torch.complex128).sqrt()
        roots.append((sum(each.left.numel() for each in circuit.products), root.imag.reshape(-1)))
        circuit._allocate(root.real, root.real)

    with monkeypatch.context() as patch:
        patch.setattr(Circuit, "require_nonnegative", take_any_root)
        circuit = Circuit(case.table, lambda shape: torch.zeros(shape), has_values=True)
        update = prover.run_training(circuit, narrow.statement).detach()
    left, right = prover._collect_factors(circuit)
    proof = prover.encrypt_proof(narrow.statement, prover.Witness(update, left, right, left[:0]), 0.5, case.public_keys)
    start, imaginary = roots[-1]
    extra = torch.zeros(len(proof.witness) // 2 * ckks.SLOTS, dtype=torch.complex128)
    extra[start : start + len(imaginary)] = 1j * imaginary
    assert imaginary.max() > 1
    extra = ckks.encrypt(extra.view(-1, ckks.SLOTS).repeat(2, 1), case.public_keys, ckks.ROWS_KEY)
    assert is_found(narrow, rows, Proof(proof.update, ckks.add_residues(proof.witness, extra)), keys[1])


@pytest.mark.parametrize(("column", "value"), [(0, 2000.0), (-1, 5.0)])
def test_committed_rows_out_of_range_prove_nothing(keys, case, monkeypatch, column, value):
    table = case.table.clone()
    table[0, column] = value
    monkeypatch.setattr(prover, "require_table", lambda table: None)
    monkeypatch.setattr(prover, "_estimate_noise", lambda circuit: 0.0)
    monkeypatch.setattr(prover, "MAX_LOGIT", float("inf"))
    assert is_found(case, prover.encrypt_rows(table, case.public_keys), case.prove(table), keys[1])


def test_malformed_proofs_are_refused(case, rows):
    update, witness = case.prove()
    for proof in (Proof(update, witness[1:]), Proof(-update, witness), Proof(0 * update, 0 * witness)):
        with pytest.raises(DataError):
            make_query(case.statement, rows, proof, case.public_keys)
