"""BFV with a joint key, on tensors: n parties make a public key, and only all their secret keys decrypt.

Ciphertexts are added without a key. A secret key yields a partial decryption, for which it needs the second of a
ciphertext's two polynomials only. The first one and the partial decryptions by all keys yield the integers.

Shapes: a public key (2, 4, `RING`), a secret key (4, `RING`), c ciphertexts (c, 2, 3, `RING`), and their partial
decryptions (c, 3, `RING`), all of int64: residues modulo `MODULI`.

Keys and noise come from OpenFHE's generator, which the operating system seeds with 512 bits.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Sequence
from functools import lru_cache
from math import ceil

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.privacy.homomorphic.helper_process import Call, connect
from quorate.privacy.homomorphic.openfhe import MODULI, MOST_ADDED, MOST_KEYS, RING, TOWERS

__all__ = [
    "CIPHERTEXT",
    "MOST_ADDED",
    "MOST_KEYS",
    "PART",
    "PUBLIC_KEY",
    "SECRET_KEY",
    "Scheme",
    "Total",
    "as_bytes",
    "ciphertexts",
    "load_scheme",
]

PUBLIC_KEY = (2, len(MODULI), RING)
SECRET_KEY = (len(MODULI), RING)
CIPHERTEXT = (2, TOWERS, RING)
PART = (TOWERS, RING)

_MODULI = np.array(MODULI, dtype=np.uint64)
_names = itertools.count()


def ciphertexts(integers: int) -> int:
    """Return the number of ciphertexts needed to hold the given number of integers."""
    return ceil(integers / RING)


class Scheme:
    """Threshold BFV on tensors: joint key generation, encryption, sums and partial decryption."""

    def __init__(self, call: Call) -> None:
        """Store the function through which OpenFHE's threshold BFV operations are called."""
        self._call = call

    def keys(self, previous: Tensor | None) -> tuple[Tensor, Tensor]:
        """Generate a new secret key, and return the joint public key that now includes it, and the secret key.

        Args:
            previous: the joint public key of the secret keys so far; None for the first key.
        """
        public, secret = self._call("keys", b"" if previous is None else _validated_bytes(previous, PUBLIC_KEY))
        return _tensor_from_bytes(public, PUBLIC_KEY), _tensor_from_bytes(secret, SECRET_KEY)

    def encrypt(self, integers: Tensor, public: Tensor) -> Tensor:
        """Encrypt int64 values (length,), whose absolute values and sums must stay below 2**47."""
        key = _validated_bytes(public, PUBLIC_KEY)
        result = torch.empty(ciphertexts(len(integers)), *CIPHERTEXT, dtype=torch.int64)
        for row, part in zip(result, integers.split(RING), strict=True):
            row.copy_(_tensor_from_bytes(self._call("encrypt", key, as_bytes(part))[0], CIPHERTEXT))
        return result

    def total(self, count: int, shape: tuple[int, ...] = CIPHERTEXT) -> Total:
        """Return an empty running sum of `count` ciphertexts.

        With the shape `PART`, it is a sum of their second polynomials.
        """
        return Total(self._call, count, shape)

    def open(self, seconds: Tensor, secrets: Sequence[Tensor]) -> Tensor:
        """Partially decrypt ciphertexts with some secret keys, given only their second polynomials."""
        keys = [_validated_bytes(key, SECRET_KEY) for key in secrets]
        return torch.stack(
            [_tensor_from_bytes(self._call("open", _validated_bytes(each, PART), *keys)[0], PART) for each in seconds]
        )

    def combine(self, sums: Tensor, parts: Sequence[Tensor]) -> Tensor:
        """Recover the integers of ciphertexts from their partial decryptions by all secret keys."""
        columns = zip(sums[:, 0], *parts, strict=True)
        rows = [self._call("combine", *(_validated_bytes(part, PART) for part in column))[0] for column in columns]
        return torch.cat([_tensor_from_bytes(row, (RING,)) for row in rows])


class Total:
    """A running sum of ciphertexts."""

    def __init__(self, call: Call, count: int, shape: tuple[int, ...]) -> None:
        """Name `count` running sums of ciphertexts in OpenFHE, which are freed with this object."""
        self._call, self._shape = call, shape
        self._names = [f"{next(_names)}".encode() for _ in range(count)]
        self._forget = weakref.finalize(self, _forget, call, self._names)

    def add(self, terms: Tensor, weight: int = 1) -> None:
        """Add ciphertexts, each times a weight.

        Raises:
            DataError: if they are not valid ciphertexts, or their number is wrong.
        """
        if terms.shape != (len(self._names), *self._shape):
            raise DataError(f"expected {len(self._names)} ciphertexts, got a tensor of shape {tuple(terms.shape)}")
        for name, term in zip(self._names, terms, strict=True):
            self._call("add", name, str(weight).encode(), _validated_bytes(term, self._shape))

    def result(self) -> Tensor:
        """Return the sum; nothing can be added afterwards."""
        self._forget.detach()
        return torch.stack([_tensor_from_bytes(self._call("total", name)[0], self._shape) for name in self._names])


def _forget(call: Call, names: Sequence[bytes]) -> None:
    """Delete the named running sums in OpenFHE, ignoring a helper process that has ended."""
    try:
        for name in names:
            call("forget", name)
    except RunError:  # the helper process has ended, and with it the sum
        pass


def _validated_bytes(tensor: Tensor, shape: tuple[int, ...]) -> memoryview:
    """Validate a possibly untrusted tensor of residues, and return its bytes.

    Raises:
        DataError: if it has the wrong shape, or entries that are not valid residues.
    """
    if tensor.shape != shape or tensor.dtype != torch.int64:
        raise DataError(f"expected int64{list(shape)}, got {tensor.dtype} of shape {tuple(tensor.shape)}")
    # By numpy, since torch would wake threads for each of many small tensors; negative numbers are large ones here.
    if (tensor.numpy().view(np.uint64) >= _MODULI[: shape[-2], None]).any():
        raise DataError("a ciphertext or key has entries that are no residues: it was damaged or forged")
    return as_bytes(tensor)


def as_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes, without copying them if it is contiguous."""
    return tensor.contiguous().numpy().reshape(-1).view(np.uint8).data


def _tensor_from_bytes(content: bytes, shape: tuple[int, ...]) -> Tensor:
    """Copy bytes into an int64 tensor of the given shape."""
    return torch.frombuffer(bytearray(content), dtype=torch.int64).view(shape)


def load_scheme(python: str | None = None) -> Scheme:
    """Load the threshold BFV scheme, after a self-test on a sum whose result is known.

    Args:
        python: the Python interpreter that has OpenFHE; see `connect`.

    Raises:
        RunError: if OpenFHE is not installed, or computes a wrong sum.
    """
    return _build_and_self_test(connect(python))


@lru_cache(maxsize=8)
def _build_and_self_test(call: Call) -> Scheme:
    """Build the scheme and verify a test sum; with unsuitable parameters, OpenFHE silently returns wrong sums."""
    scheme = Scheme(call)
    public, first = scheme.keys(None)
    public, second = scheme.keys(public)
    most = (1 << 47) - 1
    terms = torch.tensor([most // 3, -most // 3, 1, 0, -1]).repeat(RING // 4)[:RING]
    total = scheme.total(1)
    total.add(scheme.encrypt(terms, public), 2)
    total.add(scheme.encrypt(terms.flip(0), public))
    sums = total.result()
    parts = [scheme.open(sums[:, 1], [key]) for key in (first, second)]
    if not torch.equal(scheme.combine(sums, parts), 2 * terms + terms.flip(0)):
        raise RunError("OpenFHE has computed a wrong sum of known integers", "install openfhe==1.6.1.0.22.4")
    return scheme
