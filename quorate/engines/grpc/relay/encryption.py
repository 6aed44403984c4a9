"""End-to-end encryption of messages between two clients, which the server relays but can't read or change.

Each client's process draws an X25519 key, and signs it with the key of its certificate. The others accept it only if
the federation's authority has issued that certificate to a client, so that the server can't put its own key in between.
Each direction between two clients has a key of its own, by HKDF-SHA256. ChaCha20-Poly1305 takes the number of the
message as its nonce: one that is missing, repeated or out of order can't be decrypted.
"""

from __future__ import annotations

from collections.abc import Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorate.core.errors import DataError, RunError
from quorate.engines.grpc.relay.protocol import SignedKey
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity

_KEY_BYTES = 32


class PairCipher:
    """The encryption between this client and another one.

    Args:
        sending: the key for messages to the other client, 32 bytes.
        receiving: the key for messages from the other client.
    """

    def __init__(self, sending: bytes, receiving: bytes) -> None:
        """Create one ChaCha20-Poly1305 cipher per direction from the two keys, with message counters at 0."""
        self._sending, self._receiving = ChaCha20Poly1305(sending), ChaCha20Poly1305(receiving)
        self._sent = self._received = 0

    def encrypt(self, content: bytes, label: bytes) -> bytes:
        """Encrypt the next message to the other client; the result is 16 bytes longer.

        Args:
            label: associated data, which is authenticated but not encrypted.
        """
        self._sent += 1
        return self._sending.encrypt(self._sent.to_bytes(12, "big"), content, label)

    def decrypt(self, content: bytes | memoryview, label: bytes) -> bytes:
        """Decrypt the next message from the other client.

        Raises:
            DataError: if it or its label was changed, or it is not the next one.
        """
        self._received += 1
        try:
            return self._receiving.decrypt(self._received.to_bytes(12, "big"), bytes(content), label)
        except InvalidTag as error:
            raise DataError("it was modified, repeated or dropped in transit") from error


class KeyAgreement:
    """A client process's signed X25519 key, from which it derives a cipher for each other client.

    Args:
        identity: this client's identity.
        run: the run's id.
    """

    def __init__(self, identity: ClientIdentity, run: str) -> None:
        """Generate an X25519 key pair, and sign its public key for this run with the client's identity key."""
        self._identity, self._run, self._private = identity, run, X25519PrivateKey.generate()
        self._public = self._private.public_key().public_bytes_raw()
        signature = x509.sign(identity.key, _signature_payload(run, identity.number, self._public))
        self.public = SignedKey(key=self._public.hex(), certificate=identity.cert.decode(), signature=signature.hex())

    def ciphers(self, keys: Sequence[SignedKey | None]) -> tuple[dict[int, PairCipher], list[str]]:
        """Verify all clients' keys; return a cipher for each other client, by number, and the names of all clients.

        Args:
            keys: all clients' keys as distributed by the server; None for a client that does not take part.

        Raises:
            RunError: if a key does not belong to a client of this federation, or two belong to the same client.
        """
        found, names, number = dict[int, PairCipher](), list[str](), self._identity.number
        if number >= len(keys) or keys[number] != self.public:
            raise RunError("the server distributes another key than this client's own", "tell its operator")
        for other, signed in enumerate(keys):
            if signed is None:
                continue
            try:
                names.append(self._verify_owner(other, signed))
                if other != number:
                    found[other] = self._derive_cipher(bytes.fromhex(signed.key))
            except (DataError, ValueError) as error:
                problem = error.problem if isinstance(error, DataError) else "its key is invalid"
                raise RunError(
                    f"the key that the server distributes for client {other} is not valid: {problem}",
                    "someone may be trying to read what clients send to each other: tell the operator",
                ) from error
        if len({name.casefold() for name in names}) < len(names):
            raise RunError(
                f"the server distributes keys of one client for two: {', '.join(names)}", "tell its operator"
            )
        return found, names

    def _verify_owner(self, number: int, signed: SignedKey) -> str:
        """Verify a key's signature, and return the name of the client that has signed it."""
        content = _signature_payload(self._run, number, bytes.fromhex(signed.key))
        certificate, signature = signed.certificate.encode(), bytes.fromhex(signed.signature)
        return x509.client_that_signed(certificate, self._identity.ca, content, signature)

    def _derive_cipher(self, other: bytes) -> PairCipher:
        """Derive the sending and receiving keys shared with another client from its X25519 public key."""
        shared = self._private.exchange(X25519PublicKey.from_public_bytes(other))
        pairs = (self._public + other, other + self._public)
        sending, receiving = (_derive_key(shared, self._run.encode() + pair) for pair in pairs)
        return PairCipher(sending, receiving)


def _signature_payload(run: str, number: int, public: bytes) -> bytes:
    """Return the bytes that a client signs to bind its public key to a run and its client number."""
    return f"quorate key of client {number} in run {run}: ".encode() + public


def _derive_key(shared: bytes, info: bytes) -> bytes:
    """Derive a symmetric key from a shared secret and a context string with HKDF-SHA256."""
    return HKDF(SHA256(), _KEY_BYTES, None, b"quorate messages between clients " + info).derive(shared)
