"""A client's persistent state for pairwise masks, which keeps it from revealing a second sum or a secret twice."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

from quorate.core.keys import KEY_BYTES
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation.common.pairwise_graph import ABSENT, SURVIVED
from quorate.privacy.secure_aggregation.common.pairwise_keys import KEYS, Keys, public_key

_REMEMBERED = 100  # rounds whose survivors clients remember; they refuse older ones
_ROUND, _SURVIVORS = "pairwise round", "pairwise survivors"


@dataclass(frozen=True)
class Memory:
    """A client's stored state for its latest round; secrets are deleted once they have been used.

    Args:
        share_key: the private key that decrypts shares.
        mask_key: the private key for the masks shared with neighbours.
        seed: the seed of the client's own mask.
        stages: the latest stage list that the client has accepted, one byte for each client.
        keys: public keys of the clients that hold shares of this client's secrets; it holds shares of theirs in turn.
        shares: shares of other clients' secrets, by owner; shares of both secrets until the client has signed the
            survivors.
        sealed: the encrypted shares of its own secrets as sent, kept until it has received the other clients' shares.
        masked: SHA-256 of the words that it has masked; empty if its masks are unused.
    """

    round: int
    share_key: bytes
    mask_key: bytes
    seed: bytes
    stages: bytes
    keys: Mapping[int, Keys]
    shares: Mapping[int, bytes]
    sealed: bytes = b""
    masked: bytes = b""

    @property
    def stage(self) -> int:
        """The most advanced stage that any client has reached."""
        return max(self.stages, default=ABSENT)

    def write(self, own: Participant) -> None:
        """Store this state in the client's vault, replacing the previous one."""
        own.vault.write(_ROUND, json.dumps(asdict(self), default=bytes.hex).encode())

    @staticmethod
    def read(own: Participant) -> Memory:
        """Load the client's state for the current round from its vault.

        Raises:
            Refused: if the client has sent no keys for the current round.
        """
        stored = json.loads(own.vault.read(_ROUND) or b"{}")
        if stored.get("round") != own.round:
            raise Refused(
                f"client {own.number} has sent no keys for round {own.round + 1}: it takes part in the next one"
            )
        share_key, mask_key, seed, stages = (
            bytes.fromhex(stored[name]) for name in ("share_key", "mask_key", "seed", "stages")
        )
        keys = {
            int(number): Keys(**{name: bytes.fromhex(value) for name, value in each.items()})
            for number, each in stored["keys"].items()
        }
        shares = {int(number): bytes.fromhex(share) for number, share in stored["shares"].items()}
        sealed, masked = (bytes.fromhex(stored.get(name, "")) for name in ("sealed", "masked"))
        return Memory(own.round, share_key, mask_key, seed, stages, keys, shares, sealed, masked)


def new_keys(own: Participant) -> bytes:
    """Start or restart a round: replace the client's secrets with new ones, and return its signed public keys.

    Raises:
        Refused: if the client has signed survivors of the round, so that a part of their sum may have been revealed.
    """
    if own.round in _signed_survivor_lists(own):
        raise Refused(f"client {own.number} has taken part in round {own.round + 1}: it takes part in the next one")
    share_key, mask_key, seed = (own.random(KEY_BYTES) for _ in range(3))
    keys = Keys(own.signer.public, public_key(share_key), public_key(mask_key))
    keys = replace(keys, signature=own.signer.sign(keys.keys_payload(own.number, own.round)))
    Memory(own.round, share_key, mask_key, seed, b"", {own.number: keys}, {}).write(own)
    return KEYS.pack(keys.identity, keys.share, keys.mask, keys.signature)


def require_next(stages: bytes, stage: int, memory: Memory, own: Participant) -> None:
    """Raise `Refused` unless the new stage list equals the accepted one, with some clients advanced to `stage`."""
    if memory.stage != stage - 1 or bytes(min(each, stage - 1) for each in stages) != memory.stages:
        raise Refused(
            f"the server's list of clients in round {own.round + 1} contradicts the one that client {own.number} has"
            " accepted before"
        )


def require_single_survivor_list(stages: bytes, own: Participant) -> None:
    """Record a round's survivor list, and refuse a different second one: the two sums would reveal single updates."""
    survivors = hashlib.sha256(bytes(stage == SURVIVED for stage in stages)).hexdigest()
    lists = _signed_survivor_lists(own)
    if own.round <= max(lists, default=0) - _REMEMBERED:
        raise Refused(f"round {own.round + 1} is more than {_REMEMBERED} rounds old")
    if lists.setdefault(own.round, survivors) != survivors:
        raise Refused(
            f"client {own.number} has signed another list of survivors of round {own.round + 1}: two sums would reveal"
            " the updates in which they differ"
        )
    newest = dict(sorted(lists.items())[-_REMEMBERED:])
    own.vault.write(_SURVIVORS, json.dumps(newest).encode())


def _signed_survivor_lists(own: Participant) -> dict[int, str]:
    """Return digests of the lists of survivors that a client has signed, by round."""
    return {int(round): digest for round, digest in json.loads(own.vault.read(_SURVIVORS) or b"{}").items()}
