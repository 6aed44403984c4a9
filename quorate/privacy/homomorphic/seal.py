"""Microsoft SEAL, as the package TenSEAL provides it: contexts, and the conversion of its objects to and from tensors.

Keys and ciphertexts travel as int64 tensors of residues, (polynomials, primes, ring dimension). Their parameters and
scales never come from a message, so a peer can choose nothing but the residues, which are checked.

TenSEAL reads and writes SEAL's objects through files only. They are made in a folder that only this user can open, in
memory where the system has a file system for that, and deleted at once.
"""

from __future__ import annotations

import importlib
import os
import struct
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
import zstandard
from torch import Tensor

from quorate.core.errors import DataError, RunError

_HEADER = struct.Struct("<HBBBBHQ")  # magic number, its size, major and minor version, compression, reserved, bytes
_UNCOMPRESSED, _ZSTANDARD = 0, 2
_MEMORY = "/dev/shm"


@cache
def import_seal() -> Any:
    """Return the module `tenseal.sealapi`.

    Raises:
        RunError: if the extra `he` is not installed.
    """
    try:
        return importlib.import_module("tenseal.sealapi")
    except ImportError as error:
        raise RunError(
            f"homomorphic encryption needs the package {(error.name or 'tenseal').partition('.')[0]}, which is not"
            " installed",
            "in the clone, type: pip install '.[he]'",
        ) from error


class Context:
    """Parameters of a scheme that SEAL accepts for 128 bits of security, and the conversions that depend on them.

    Args:
        scheme: The name of the scheme.
        ring: The dimension of the ring, a power of two.
        prime_bits: The sizes of the primes of the coefficient modulus. Only keys use the last one.
        plain_modulus: The plaintext modulus of BFV.

    Attributes:
        seal: The module `tenseal.sealapi`.
        context: The `SEALContext`.
        evaluator: Its `Evaluator`.
        primes: The primes of the coefficient modulus.
    """

    def __init__(
        self, scheme: Literal["bfv", "ckks"], ring: int, prime_bits: Sequence[int], plain_modulus: int | None = None
    ) -> None:
        """Create a SEAL context and evaluator with 128-bit security; raise `RunError` for invalid parameters."""
        self.seal = seal = import_seal()
        parameters = seal.EncryptionParameters(getattr(seal.SCHEME_TYPE, scheme.upper()))
        parameters.set_poly_modulus_degree(ring)
        parameters.set_coeff_modulus(seal.CoeffModulus.Create(ring, list(prime_bits)))
        if plain_modulus is not None:
            parameters.set_plain_modulus(seal.Modulus(plain_modulus))
        self.context = seal.SEALContext(parameters, True, seal.SEC_LEVEL_TYPE.TC128)
        if not self.context.parameters_set():
            raise RunError(f"SEAL refuses the parameters: {self.context.parameters_error_message()}")
        self.evaluator = seal.Evaluator(self.context)
        self.ring, self.primes = ring, tuple(prime.value() for prime in parameters.coeff_modulus())
        self._is_ntt = scheme == "ckks"
        self._levels: dict[int, Sequence[int]] = {}  # SEAL's identifier of each level, by its number of primes
        level = self.context.key_context_data()
        while level is not None:
            self._levels[len(level.parms().coeff_modulus())] = level.parms_id()
            level = level.next_context_data()

    def to_tensor(self, item: Any) -> Tensor:
        """Return the residues of a SEAL object.

        Returns:
            (polynomials, primes, ring) for a ciphertext or public key; (primes, ring) for a secret key or a plaintext
            of CKKS.
        """
        with _temporary_file() as path:
            item.save(str(path))
            content = path.read_bytes()
        compression, body = _HEADER.unpack_from(content)[4], content[_HEADER.size :]
        if compression == _ZSTANDARD:
            body = zstandard.ZstdDecompressor().decompressobj().decompress(body)
        elif compression != _UNCOMPRESSED:
            raise RunError("this build of TenSEAL does not compress with Zstandard", "install TenSEAL from its wheel")
        if isinstance(item, self.seal.Ciphertext | self.seal.PublicKey):
            polynomials, _, primes = struct.unpack_from("<3Q", body, 33)
            shape: tuple[int, ...] = polynomials, primes, self.ring
        else:
            shape = struct.unpack_from("<Q", body, 32)[0] // self.ring, self.ring
        return torch.frombuffer(bytearray(body[-8 * int(np.prod(shape)) :]), dtype=torch.int64).view(shape)

    def to_ciphertext(self, residues: Tensor, scale: float = 1.0) -> Any:
        """Return the ciphertext with residues (polynomials, primes, ring), and for CKKS a scale.

        Raises:
            DataError: if they are not valid residues for this context.
        """
        return self._load(self.seal.Ciphertext(), self._describe_ciphertext(residues, self._is_ntt, scale), residues)

    def to_public_key(self, residues: Tensor) -> Any:
        """Return the public key with residues (2, all primes, ring).

        Raises:
            DataError: if they are not valid residues for this context.
        """
        return self._load(self.seal.PublicKey(), self._describe_ciphertext(residues, True, 1.0), residues)

    def to_secret_key(self, residues: Tensor) -> Any:
        """Return the secret key with residues (all primes, ring).

        Raises:
            DataError: if they are not valid residues for this context.
        """
        return self._load(self.seal.SecretKey(), self._describe_plaintext(residues, 1.0), residues)

    def to_plaintext(self, residues: Tensor, scale: float) -> Any:
        """Return the plaintext of CKKS with residues (primes, ring) and a scale.

        Raises:
            DataError: if they are not valid residues for this context.
        """
        return self._load(self.seal.Plaintext(), self._describe_plaintext(residues, scale), residues)

    def require_residues(self, residues: Tensor) -> None:
        """Raise an error unless a tensor (..., primes, ring) is int64 with every entry below its prime.

        Raises:
            DataError: if the shape, the dtype or an entry is invalid.
        """
        fits = residues.dim() >= 2 and residues.shape[-2] in self._levels and residues.shape[-1] == self.ring
        if not fits or residues.dtype != torch.int64:
            raise DataError(f"a ciphertext or key can't be {residues.dtype} of shape {tuple(residues.shape)}")
        primes = np.array(self.primes[: residues.shape[-2]], dtype=np.uint64)
        if (residues.numpy().view(np.uint64) >= primes[:, None]).any():  # negative numbers are large ones here
            raise DataError("a ciphertext or key has entries that are no residues: it was damaged or forged")

    def _describe_ciphertext(self, residues: Tensor, is_ntt: bool, scale: float) -> bytes:
        """Validate residues, and return the metadata that precedes them in SEAL's serialised ciphertext."""
        self.require_residues(residues)
        polynomials, primes, ring = residues.shape
        return struct.pack("<4Q?3QdQ", *self._levels[primes], is_ntt, polynomials, ring, primes, scale, 1)

    def _describe_plaintext(self, residues: Tensor, scale: float) -> bytes:
        """Validate residues, and return the metadata that precedes them in SEAL's serialised plaintext."""
        self.require_residues(residues)
        return struct.pack("<5Qd", *self._levels[len(residues)], residues.numel(), scale)

    def _load(self, item: Any, description: bytes, residues: Tensor) -> Any:
        """Fill an empty SEAL object from its serialised form: a description, and an array with a header of its own."""
        array_bytes = 8 + 8 * residues.numel()
        with _temporary_file() as path:
            with path.open("wb") as file:
                file.write(_make_header(len(description) + _HEADER.size + array_bytes) + description)
                file.write(_make_header(array_bytes) + struct.pack("<Q", residues.numel()))
                file.write(residues.contiguous().numpy().data)
            try:
                item.load(self.context, str(path))
            except (RuntimeError, ValueError) as error:
                raise DataError(
                    f"SEAL refuses a ciphertext or key of shape {tuple(residues.shape)}: {error}"
                ) from error
        return item


def _make_header(body_bytes: int) -> bytes:
    """Return SEAL's serialisation header for an uncompressed body of the given size."""
    own = import_seal().Serialization.SEALHeader()
    version = own.version_major, own.version_minor
    return _HEADER.pack(own.magic, _HEADER.size, *version, _UNCOMPRESSED, 0, _HEADER.size + body_bytes)


@contextmanager
def _temporary_file() -> Iterator[Path]:
    """Yield a path in a private temporary folder, in memory if possible, which is deleted on exit."""
    with tempfile.TemporaryDirectory(dir=_MEMORY if os.access(_MEMORY, os.W_OK) else None) as folder:
        yield Path(folder, "object")
