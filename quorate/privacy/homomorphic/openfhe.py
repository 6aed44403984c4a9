"""OpenFHE's scheme BFV with a joint key, on bytes; run as a program, this file answers calls over its standard streams.

It must run on each Python for which there is a wheel of OpenFHE: it imports nothing else but numpy, which that needs.

A polynomial is sent as its residues modulo the primes `MODULI`, 8 bytes each. OpenFHE's own serialisation contains them
between descriptions that are the same in all objects of one kind. Those are taken from an object made here, never from
a message, so that nothing received decides how much memory is allocated, or what class is created.
"""

from __future__ import annotations

import os
import struct
import threading
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import IO, Any

import numpy as np

RING = 16384
"""Coefficients of a polynomial: the integers in one ciphertext."""
MODULI = (0x0FFFFFFFFFFE8001, 0x0FFFFFFFFFFD8001, 0x0FFFFFFFFFFC0001, 0x0FFFFFFFFFF28001)
"""Primes whose product is the modulus of keys; 240 bits are 128-bit security for this ring, and leave room."""
TOWERS = 3
"""The number of primes of ciphertexts: the fewest with which OpenFHE floods partial decryptions with noise."""
PLAINTEXT = 281474976546817
"""The modulus of the encrypted integers, a prime with 48 bits; sums were wrong with 52."""
MOST_KEYS = 64
"""The largest number of secret keys that can share a joint public key."""
MOST_ADDED = 1 << 15
"""The largest total weight of the ciphertexts in a sum."""


class _Form:
    """A serialisation template for one kind of OpenFHE object, in which only the residues are replaced.

    Args:
        example: an object of this kind.
        primes: the number of primes of each of its polynomials.
    """

    def __init__(self, example: Any, polynomials: int, primes: int, deserialize: Callable[[bytes, Any], Any]) -> None:
        """Serialise an example OpenFHE object as a template, and locate its residues in the bytes."""
        import openfhe

        self._serialize: Callable[[Any], bytes] = lambda value: openfhe.Serialize(value, openfhe.BINARY)
        self._deserialize: Callable[[bytes], Any] = lambda content: deserialize(content, openfhe.BINARY)
        self._primes = [struct.pack("<Q", prime) for prime in MODULI[:primes]] * polynomials
        self._template = self._serialize(example)
        self._starts = self._find(self._template)

    def _find(self, content: bytes) -> list[int]:
        """Return the offset of each residue array in a serialised object, recognised by its length and its prime."""
        starts: list[int] = []
        number, end = struct.pack("<Q", RING), len(content)
        while len(starts) < len(self._primes) and (place := content.rfind(number, 0, end)) >= 0:
            start = place + len(number)
            if content[start + 8 * RING : start + 8 * RING + 8] == self._primes[-1 - len(starts)]:
                starts.insert(0, start)
                end = place
            else:
                end = place + len(number) - 1
        if len(starts) < len(self._primes):
            raise RuntimeError("this release of openfhe chooses other parameters, or serialises them in another way")
        return starts

    def residues(self, value: Any) -> bytes:
        """Extract an OpenFHE object's residues as bytes."""
        content = self._serialize(value)
        return b"".join(content[start : start + 8 * RING] for start in self._find(content))

    def restore(self, residues: bytes) -> Any:
        """Rebuild an OpenFHE object by inserting the given residues into the template."""
        if len(residues) != 8 * RING * len(self._starts):
            raise ValueError(f"{len(residues)} bytes are not the residues of {len(self._starts)} polynomials")
        content = bytearray(self._template)
        for number, start in enumerate(self._starts):
            content[start : start + 8 * RING] = residues[8 * RING * number : 8 * RING * (number + 1)]
        return self._deserialize(bytes(content))


class Calls:
    """The operations on OpenFHE; each method takes and returns bytes, for one ciphertext at a time.

    Raises:
        ImportError: if this Python has no matching openfhe package.
    """

    def __init__(self) -> None:
        """Create OpenFHE's multiparty BFV context, and serialisation templates for keys and ciphertexts."""
        import openfhe

        parameters = openfhe.CCParamsBFVRNS()
        parameters.SetPlaintextModulus(PLAINTEXT)
        parameters.SetMultiplicativeDepth(0)
        parameters.SetEvalAddCount(MOST_ADDED)
        parameters.SetThresholdNumOfParties(MOST_KEYS)
        parameters.SetMultipartyMode(openfhe.NOISE_FLOODING_MULTIPARTY)
        self._context = openfhe.GenCryptoContext(parameters)
        for feature in (openfhe.PKE, openfhe.KEYSWITCH, openfhe.LEVELEDSHE, openfhe.ADVANCEDSHE, openfhe.MULTIPARTY):
            self._context.Enable(feature)
        if self._context.GetRingDimension() != RING:
            raise RuntimeError("this release of openfhe chooses other parameters")
        keys = self._context.KeyGen()
        self._public = _Form(keys.publicKey, 2, len(MODULI), openfhe.DeserializePublicKeyString)
        self._secret = _Form(keys.secretKey, 1, len(MODULI), openfhe.DeserializePrivateKeyString)
        example = self._encrypt(keys.publicKey, np.zeros(1, dtype=np.int64))
        self._ciphertext = _Form(example, 2, TOWERS, openfhe.DeserializeCiphertextString)
        part = self._context.MultipartyDecryptLead([example], keys.secretKey)[0]
        self._part = _Form(part, 1, TOWERS, openfhe.DeserializeCiphertextString)
        self._totals: dict[bytes, tuple[_Form, Any]] = {}
        # Keys are used for many ciphertexts in turn.
        self._public_key = lru_cache(maxsize=2)(self._public.restore)
        self._secret_key = lru_cache(maxsize=MOST_KEYS)(self._secret.restore)

    def _encrypt(self, key: Any, integers: Any) -> Any:
        """Encrypt packed integers with a public key, and compress the ciphertext to `TOWERS` primes."""
        return self._context.Compress(self._context.Encrypt(key, self._context.MakePackedPlaintext(integers)), TOWERS)

    def keys(self, previous: bytes) -> tuple[bytes, ...]:
        """Generate a secret key, and return the extended joint public key and the secret key.

        `previous` is empty for the first key.
        """
        if previous:
            new = self._context.MultipartyKeyGen(self._public.restore(previous), False, False)
        else:
            new = self._context.KeyGen()
        return self._public.residues(new.publicKey), self._secret.residues(new.secretKey)

    def encrypt(self, public: bytes, integers: bytes) -> tuple[bytes, ...]:
        """Encrypt up to `RING` 64-bit integers with a public key, and return the ciphertext."""
        values = np.frombuffer(integers, dtype=np.int64)
        return (self._ciphertext.residues(self._encrypt(self._public_key(public), values)),)

    def add(self, name: bytes, weight: bytes, term: bytes) -> tuple[bytes, ...]:
        """Add a ciphertext, or its second polynomial, `weight` times to the running sum called `name`."""
        form = self._form(term)
        value = form.restore(term)
        for _ in range(int(weight)):
            if name in self._totals:
                self._context.EvalAddInPlace(self._totals[name][1], value)
            else:
                self._totals[name] = form, value.Clone()
        return ()

    def _form(self, content: bytes) -> _Form:
        """Return the template that matches the length of residues: a single polynomial, or a whole ciphertext."""
        return self._part if len(content) == 8 * RING * TOWERS else self._ciphertext

    def total(self, name: bytes) -> tuple[bytes, ...]:
        """Return the named running sum, and delete it."""
        form, value = self._totals.pop(name)
        return (form.residues(value),)

    def forget(self, name: bytes) -> tuple[bytes, ...]:
        """Delete the named running sum, if it exists."""
        self._totals.pop(name, None)
        return ()

    def open(self, second: bytes, *secrets: bytes) -> tuple[bytes, ...]:
        """Partially decrypt a ciphertext with some secret keys, given only its second polynomial."""
        value, part = self._ciphertext.restore(bytes(len(second)) + second), None
        for secret in secrets:
            other = self._context.MultipartyDecryptMain([value], self._secret_key(secret))[0]
            part = other if part is None else self._context.EvalAdd(part, other)
        return (self._part.residues(part),)

    def combine(self, *parts: bytes) -> tuple[bytes, ...]:
        """Combine partial decryptions, and return the ciphertext's 64-bit integers.

        Args:
            parts: the ciphertext's first polynomial, followed by its partial decryptions by all secret keys.
        """
        result = self._context.MultipartyDecryptFusion([self._part.restore(part) for part in parts])
        result.SetLength(RING)
        return (np.array(result.GetPackedValue(), dtype=np.int64).tobytes(),)


def send(stream: IO[bytes], parts: Sequence[bytes | memoryview]) -> None:
    """Write byte strings to a stream: their count, then each one prefixed by its length."""
    stream.write(struct.pack("<Q", len(parts)))
    for part in parts:
        stream.write(struct.pack("<Q", len(part)))
        stream.write(part)
    stream.flush()


def receive(stream: IO[bytes]) -> list[bytes]:
    """Read the byte strings that `send` has written to a stream.

    Raises:
        EOFError: if the other side has ended.
    """
    return [_read_exactly(stream, _read_uint64(stream)) for _ in range(_read_uint64(stream))]


def _read_uint64(stream: IO[bytes]) -> int:
    return int.from_bytes(_read_exactly(stream, 8), "little")


def _read_exactly(stream: IO[bytes], count: int) -> bytes:
    """Read exactly `count` bytes from a stream; raise `EOFError` if it ends first."""
    content = stream.read(count)
    if len(content) < count:
        raise EOFError
    return content


def _end_with_parent() -> None:
    """Exit this process once its parent has ended, even if another process still holds the pipe open."""
    parent = os.getppid()
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(0)


def main() -> None:
    """Serve calls (a method name and arguments) from standard input until it ends; replies start with `ok`/`error`."""
    requests, replies = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # what OpenFHE prints must not come between the replies
    threading.Thread(target=_end_with_parent, daemon=True).start()
    calls = Calls()
    send(replies, [b"ok"])
    while True:
        try:
            name, *arguments = receive(requests)
        except EOFError:
            return
        try:
            answer = [b"ok", *getattr(calls, name.decode())(*arguments)]
        except Exception as error:
            answer = [b"error", str(error).encode()]
        try:
            send(replies, answer)
        except BrokenPipeError:
            return


if __name__ == "__main__":
    main()
