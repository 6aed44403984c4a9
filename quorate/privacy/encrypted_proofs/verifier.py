"""The server's side of encrypted proofs: it turns a proof into a query for the key holder, and adds updates.

A query tests two things. The random linear combination of all equations must be zero up to noise. And the plaintexts
must be small: arithmetic on ciphertexts wraps around at the modulus, where a huge root could have a negative square,
and half of the modulus would pass every second linear test.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction
from functools import reduce
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs.circuit import Circuit
from quorate.privacy.encrypted_proofs.ckks import (
    CIPHERTEXT,
    GRID,
    NOISE,
    RING,
    ROWS_KEY,
    SCALE,
    SLOTS,
    UPDATE_SCALE,
    UPDATES_KEY,
    add_residues,
    compute_constant_coefficient,
    decode,
    draw_secret_integers,
    draw_secret_normal,
    encode,
    load_context,
    make_encryptor,
    require_shape,
    split_blocks,
)
from quorate.privacy.encrypted_proofs.key_holder import Query
from quorate.privacy.encrypted_proofs.statement import MAX_LOSS, Proof, Statement, add_loss, run_training

_TOLERANCE_FACTOR = 100  # times the noise of a check whose coefficients and values are all 1
_DITHER = 2.0**127  # the scale at which normal slots give coefficients with the standard deviation 2 * 2^120


class _Coefficients(NamedTuple):
    """The coefficients of one check, as blocks (count, SLOTS); those that multiply ciphertexts directly are complex."""

    constant: float
    rows: Tensor
    squares: float
    update: Tensor
    witness: Tensor
    products: Tensor
    table_products: list[Tensor]


def compute_tolerance(statement: Statement) -> float:
    """Return the largest absolute result of a check that passes.

    A proof whose equations have an error of Euclidean length e passes with a probability of at most 0.8 tolerance / e.
    """
    return _TOLERANCE_FACTOR * NOISE * math.sqrt(SLOTS * sum(statement.counts))


def make_query(statement: Statement, rows: Tensor, proof: Proof, public_keys: Tensor) -> Query:
    """Evaluate a random check of a proof on its ciphertexts, and return the query for the key holder.

    Args:
        rows: The ciphertexts to which the client has committed.

    Raises:
        DataError: if the rows or the proof are malformed, which no honest client causes.
    """
    for name, tensor, count in zip(("rows", "an update", "a witness"), (rows, *proof), statement.counts, strict=True):
        require_shape(tensor, (count, *CIPHERTEXT), name)
    context, coefficients = load_context(), _draw_coefficients(statement)
    encryptors = [make_encryptor(public_keys, key) for key in (ROWS_KEY, UPDATES_KEY)]
    table = [context.to_ciphertext(each, SCALE) for each in rows]
    witness = [context.to_ciphertext(each, SCALE) for each in proof.witness]
    update = [context.to_ciphertext(each, UPDATE_SCALE) for each in proof.update]
    try:
        of_update = _add_all(
            _weigh(each, block, SCALE) for each, block in zip(update, coefficients.update, strict=True)
        )
        results = _evaluate(coefficients, table, witness), of_update
        main, other = (
            _rerandomize_and_rescale(each, encryptor, 1) for each, encryptor in zip(results, encryptors, strict=True)
        )
        sizes = [_reduce_to_size(_combine([*table, *witness]), encryptors[ROWS_KEY])]
        sizes += [_reduce_to_size(each, encryptors[UPDATES_KEY]) for each in update]
    except RuntimeError as error:  # e.g. ciphertexts that cancel each other, and so hide nothing
        raise DataError(f"the ciphertexts of a proof can't be evaluated: {error}") from error

    unit = Fraction(SCALE**3) / SLOTS / context.primes[2]  # of a constant coefficient, after one rescaling
    offset = compute_constant_coefficient(add_residues(main[0], other[0]))
    offset += round(Fraction(coefficients.constant) * unit)
    return Query(
        polynomials=torch.cat([main[1:], other[1:]]),
        offset=torch.tensor([offset % prime for prime in context.primes[:2]]),
        limit=torch.tensor([float(Fraction(compute_tolerance(statement)) * unit)], dtype=torch.float64),
        sizes=torch.stack(sizes),
    )


def add_updates(updates: Iterable[Tensor]) -> Tensor:
    """Return the ciphertexts of the sum of encrypted updates."""
    return reduce(add_residues, updates)


def decode_sum(total: Tensor, opening: Tensor, size: int) -> tuple[Tensor, float]:
    """Return the weighted sum of the updates (size,) in float64, and the weighted sum of the losses.

    Args:
        total: The result of `add_updates`.
        opening: The key holder's reply, from `open_sum`.
        size: The number of parameters.

    Raises:
        DataError: if the opening is not that of this sum.
    """
    context = load_context()
    plaintexts = (context.to_plaintext(each, UPDATE_SCALE) for each in add_residues(total[:, 0], opening))
    values = torch.cat([decode(each) for each in plaintexts])
    if not values.imag.abs().max() < 1e-3 * max(1.0, 1e-9 * float(values.real.abs().max())):
        raise DataError("the opened sum is not a sum of real updates: the opening is wrong, or an update was forged")
    rounded = (values.real / GRID).round() * GRID
    return rounded[:size], MAX_LOSS * float(rounded[size])


def _draw_coefficients(statement: Statement) -> _Coefficients:
    """Draw a secret random linear combination of a statement's equations, and return each variable's coefficient."""
    with torch.inference_mode(False), torch.enable_grad():
        circuit = Circuit(statement.make_empty_table(), draw_secret_normal, has_values=False)
        update, loss = run_training(circuit, statement), add_loss(circuit, 0.0)
        sent = circuit.make_variable(update)
        circuit.require_zero(sent - statement.weight * update)
        circuit.total.backward()
    collect, products = circuit.collect_coefficients, circuit.products
    factors = [each.left for each in products], [each.right for each in products]
    of_witness = [collect(each) for each in (*factors, [each.factor for each in circuit.table_products])]
    return _Coefficients(
        constant=float(circuit.total.detach()),
        rows=_cover_slots(collect([circuit.columns])),
        squares=float(collect([circuit.squares])),
        update=_cover_slots(torch.cat([collect([sent]), collect([loss])])),
        witness=torch.cat([_cover_slots(each) for each in of_witness]),
        products=split_blocks(collect([each.product for each in products])),
        table_products=[split_blocks(collect([each.product])) for each in circuit.table_products],
    )


def _cover_slots(coefficients: Tensor) -> Tensor:
    """Pad coefficients to complex blocks with random values, to test unused slots and imaginary parts too."""
    real = torch.cat([coefficients, draw_secret_normal((-len(coefficients) % SLOTS,))]).view(-1, SLOTS)
    return torch.complex(real, draw_secret_normal(tuple(real.shape)))


def _evaluate(coefficients: _Coefficients, table: Sequence[Any], witness: Sequence[Any]) -> Any:
    """Evaluate a check on ciphertexts; the result's slots sum to all terms except the constant and the update's."""

    def generate_terms() -> Iterable[Any]:
        """Yield the check's encrypted terms: linear ones, the table's squares, and all products, each weighted."""
        for ciphertexts, blocks in ((table, coefficients.rows), (witness, coefficients.witness)):
            yield from (_weigh(each, block, SCALE**2) for each, block in zip(ciphertexts, blocks, strict=True))
        squares = _add_all(_multiply(each, each) for each in table)
        if coefficients.squares:  # SEAL refuses a factor of zero
            yield _weigh(squares, coefficients.squares, SCALE)
        count = len(coefficients.products)
        for left, right, block in zip(witness, witness[count:], coefficients.products, strict=False):
            yield from _weigh_product(left, right, block)
        table_factors = witness[2 * count :]
        for number, blocks in enumerate(coefficients.table_products):
            length = len(table_factors) // len(coefficients.table_products)
            for position, (columns, block) in enumerate(zip(table, blocks, strict=True)):
                yield from _weigh_product(columns, table_factors[number * length + position % length], block)

    return _add_all(generate_terms())


def _weigh_product(left: Any, right: Any, block: Tensor) -> list[Any]:
    """Return a list with the product of two ciphertexts times coefficients; empty if those are almost zero."""
    return [_weigh(_multiply(left, right), block, SCALE)] if float(block.norm()) * SCALE > RING else []


def _multiply(left: Any, right: Any) -> Any:
    """Return the homomorphic product of two SEAL ciphertexts, without relinearising or rescaling."""
    context = load_context()
    product = context.seal.Ciphertext()
    context.evaluator.multiply(left, right, product)
    return product


def _weigh(ciphertext: Any, coefficients: Tensor | float, scale: float) -> Any:
    """Multiply a ciphertext by plaintext coefficients, encoded at the given scale."""
    context = load_context()
    product = context.seal.Ciphertext()
    context.evaluator.multiply_plain(ciphertext, encode(coefficients, scale), product)
    return product


def _add_all(terms: Iterable[Any]) -> Any:
    """Sum ciphertexts in place into the first one, and return it."""
    iterator = iter(terms)
    total = next(iterator)
    for term in iterator:
        load_context().evaluator.add_inplace(total, term)
    return total


def _combine(ciphertexts: Sequence[Any]) -> Any:
    """Return the sum of ciphertexts, each times a secret random integer in [2^52, 2^53)."""
    scalars = (draw_secret_integers(len(ciphertexts)) + 2**52).tolist()
    return _add_all(_weigh(each, float(scalar), 1.0) for each, scalar in zip(ciphertexts, scalars, strict=True))


def _reduce_to_size(ciphertext: Any, encryptor: Any) -> Tensor:
    """Return the residues of a ciphertext divided by 2^120, with noise that is larger than the step of the rounding.

    Without the noise, a key holder could choose a public key that puts each coefficient halfway between two steps. The
    direction of the rounding would then tell it the signs of the plaintext's coefficients.
    """
    context = load_context()
    noise = encode(torch.view_as_complex(draw_secret_normal((SLOTS, 2))), _DITHER)
    noise.scale = ciphertext.scale
    noisy = context.seal.Ciphertext()
    context.evaluator.add_plain(ciphertext, noise, noisy)
    return _rerandomize_and_rescale(noisy, encryptor, 2)


def _rerandomize_and_rescale(ciphertext: Any, encryptor: Any, primes: int) -> Tensor:
    """Re-randomise a ciphertext, rescale it by dropping its last `primes` primes, and return its residues.

    Without the fresh randomness, the key holder could relate the result to polynomials that it sees in a sum.
    """
    context = load_context()
    result = context.seal.Ciphertext()
    encryptor.encrypt_zero(result)
    result.scale = ciphertext.scale
    context.evaluator.add_inplace(result, ciphertext)
    result.scale = SCALE**3  # SEAL requires a scale that the primes can divide; the caller keeps the true one
    for _ in range(primes):
        context.evaluator.rescale_to_next_inplace(result)
    return context.to_tensor(result)
