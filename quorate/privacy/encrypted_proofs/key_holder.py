"""The key holder's side of encrypted proofs: it answers queries with one bit, and helps to open sums of updates.

It never receives a whole ciphertext of a client's values. The caller limits how often these functions are used: each
answer tells a dishonest server one bit about anything that is encrypted.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.privacy.encrypted_proofs.ckks import (
    CIPHERTEXT,
    RING,
    ROWS_KEY,
    SECRET_KEYS,
    SLOTS,
    UPDATES_KEY,
    add_residues,
    compute_constant_coefficient,
    count_blocks,
    decode,
    derive_common_polynomials,
    draw_secret_normal,
    encode,
    load_context,
    require_shape,
)

_MAX_ROUNDING = 32.0  # root mean square of the coefficients of a rescaled zero; its expected value is 21.4
_FLOOD = 2.0**54
"""The standard deviation in each slot of the noise that hides the secret key in an opening:
2^43 times the noise of an encryption, and 2^-6 of the grid of updates.

Source: OpenFHE's `src/pke/examples/CKKS_NOISE_FLOODING.md`, section "Solution: Noise Flooding". It describes this
defence against Li and Micciancio's attack, and refers to doi:10.1007/978-3-031-15802-5_20 for the analysis.
"""


class Query(NamedTuple):
    """What the key holder receives to decide a check.

    Args:
        polynomials: The polynomials (3, 2, RING) of the result that are multiplied by the secret keys: two for the key
            of rows, and one for the key of updates.
        offset: The residues (2,) of the constant coefficient of its other polynomials. The key holder can decrypt only
            this coefficient, which is the result of the check.
        limit: The largest absolute result (1,) that passes.
        sizes: Ciphertexts (1 + count, 2, 1, RING) of a random combination of rows and witness, and of each block of the
            update. They are divided by 2^120, so that only noise is left of honest values.
    """

    polynomials: Tensor
    offset: Tensor
    limit: Tensor
    sizes: Tensor


def make_empty_query(parameters: int) -> Query:
    """Return a template query, with the shapes and dtypes for a model with the given number of parameters."""
    return Query(
        torch.empty(3, 2, RING, dtype=torch.int64),
        torch.empty(2, dtype=torch.int64),
        torch.empty(1, dtype=torch.float64),
        torch.empty(1 + count_blocks(parameters + 1), 2, 1, RING, dtype=torch.int64),
    )


def generate_keys() -> tuple[Tensor, bytes]:
    """Return the two public keys, in the shape `PUBLIC_KEYS`, and the secret keys; from the system's generator."""
    context = load_context()
    public_keys, secret_keys = [], []
    primes = np.array(context.primes, dtype=object)[:, None]  # Python's integers, since products exceed 64 bits
    for common in derive_common_polynomials():
        generator, public_key = context.seal.KeyGenerator(context.context), context.seal.PublicKey()
        generator.create_public_key(public_key)
        secret_keys.append(context.to_tensor(generator.secret_key()))
        # SEAL's key is (noise - second * secret, second); this one has the same noise and secret.
        first, second, secret, wanted = (
            each.numpy().astype(object) for each in (*context.to_tensor(public_key), secret_keys[-1], common)
        )
        first = (first + (second - wanted) * secret) % primes
        public_keys.append(torch.stack([torch.from_numpy(first.astype(np.int64)), common]))
    return torch.stack(public_keys), torch.stack(secret_keys).numpy().tobytes()


def answer_query(query: Iterable[Tensor], secret: bytes) -> bool:
    """Decrypt the result of a verifier's query with the secret keys, and return whether the check passes.

    Raises:
        DataError: if the query is malformed. That does not depend on anything secret.
    """
    polynomials, offset, limit, sizes = query
    require_shape(polynomials, (3, 2, RING), "a query")
    require_shape(offset, (2,), "a query's offset")
    require_shape(sizes, (max(2, len(sizes)), 2, 1, RING), "a query's sizes")
    context, decryptors = load_context(), _make_decryptors(secret)
    result = read_result(Query(polynomials, offset, limit, sizes), secret)
    keys = [ROWS_KEY] + [UPDATES_KEY] * (len(sizes) - 1)
    # Everything is computed before the answer, so that neither an error nor the time tells which test has failed.
    roundings = [
        float(decode(_decrypt(decryptors[key], context.to_ciphertext(each))).abs().square().mean().div(RING).sqrt())
        for key, each in zip(keys, sizes, strict=True)
    ]
    return abs(result) <= float(limit) and max(roundings) <= _MAX_ROUNDING


def read_result(query: Query, secret: bytes) -> int:
    """Decrypt the single number that the key holder learns from a check, in the unit of the query's limit."""
    context, decryptors = load_context(), _make_decryptors(secret)
    primes = context.primes
    zero = torch.zeros(1, 2, RING, dtype=torch.int64)
    total = query.offset[:, None].expand(2, RING)  # a constant has the same value at all roots
    for decryptor, polynomials in zip(decryptors, query.polynomials.split([2, 1]), strict=True):
        plaintext = _decrypt(decryptor, context.to_ciphertext(torch.cat([zero, polynomials])))
        total = add_residues(total, context.to_tensor(plaintext))
    result, modulus = compute_constant_coefficient(total), primes[0] * primes[1]
    return result - modulus if 2 * result > modulus else result


def open_sum(seconds: Iterable[Tensor], secret: bytes) -> Tensor:
    """Return the decryption share (count, 3, RING) that lets the server open only the sum of the given updates.

    Args:
        seconds: The second polynomials (count, 3, RING) of each update. Without the first ones, which stay at the
            server, the key holder can read neither an update nor the sum.

    Raises:
        DataError: if they are malformed.
    """
    context, decryptor = load_context(), _make_decryptors(secret)[UPDATES_KEY]
    total = reduce(add_residues, seconds)
    require_shape(total, (len(total), *CIPHERTEXT[1:]), "second polynomials")
    openings = []
    for second in total:
        noise = torch.view_as_complex(draw_secret_normal((SLOTS, 2)))
        ciphertext = context.to_ciphertext(torch.stack([context.to_tensor(encode(noise, _FLOOD)), second]))
        openings.append(context.to_tensor(_decrypt(decryptor, ciphertext)))
    return torch.stack(openings)


def _make_decryptors(secret: bytes) -> list[Any]:
    """Build one SEAL `Decryptor` for each of the serialised secret keys."""
    if len(secret) != 8 * prod(SECRET_KEYS):
        raise DataError(f"the secret keys have {len(secret)} bytes instead of {8 * prod(SECRET_KEYS)}")
    context, keys = load_context(), torch.frombuffer(bytearray(secret), dtype=torch.int64).view(SECRET_KEYS)
    return [context.seal.Decryptor(context.context, context.to_secret_key(key)) for key in keys]


def _decrypt(decryptor: Any, ciphertext: Any) -> Any:
    """Decrypt a SEAL ciphertext into a new SEAL plaintext, without decoding it."""
    plaintext = load_context().seal.Plaintext()
    decryptor.decrypt(ciphertext, plaintext)
    return plaintext
