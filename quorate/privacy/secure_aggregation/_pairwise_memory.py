"""What a client remembers of rounds with pairwise masks, so that it reveals no second sum, and no secret twice."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

from quorate.core.keys import KEY_BYTES
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation._pairwise_graph import ABSENT, SURVIVED
from quorate.privacy.secure_aggregation._pairwise_keys import KEYS, Keys, public_key

_REMEMBERED = 100  # rounds whose survivors clients remember; they refuse older ones
_ROUND, _SURVIVORS = "pairwise round", "pairwise survivors"


@dataclass(frozen=True)
class Memory:
    """What a client remembers of its newest round; secrets are deleted when they have been used.

    Args:
        share_key: private; decrypts shares.
        mask_key: private; for the masks that it shares with its neighbours.
        seed: of its own mask.
        stages: the newest that it has accepted, one byte for each client.
        keys: of the holders of its secrets, who are also those whose secrets it holds.
        shares: of others' secrets, by owner: of both, until it has signed the survivors.
        sealed: the encrypted shares of its own secrets, as it has sent them, until it has received those of others.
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
        """The newest stage of any client."""
        return max(self.stages, default=ABSENT)

    def write(self, own: Participant) -> None:
        """Replace what the client remembers."""
        own.vault.write(_ROUND, json.dumps(asdict(self), default=bytes.hex).encode())

    @staticmethod
    def read(own: Participant) -> Memory:
        """Return what the client remembers.

        Raises:
            Refused: if it has taken no part in its present round.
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
    """Begin a round, or begin it anew: earlier secrets are forgotten.

    Raises:
        Refused: if the client has signed survivors of the round, so that a part of their sum may have been revealed.
    """
    if own.round in _lists(own):
        raise Refused(f"client {own.number} has taken part in round {own.round + 1}: it takes part in the next one")
    share_key, mask_key, seed = (own.random(KEY_BYTES) for _ in range(3))
    keys = Keys(own.signer.public, public_key(share_key), public_key(mask_key))
    keys = replace(keys, signature=own.signer.sign(keys.signed(own.number, own.round)))
    Memory(own.round, share_key, mask_key, seed, b"", {own.number: keys}, {}).write(own)
    return KEYS.pack(keys.identity, keys.share, keys.mask, keys.signature)


def require_next(stages: bytes, stage: int, memory: Memory, own: Participant) -> None:
    """Refuse stages that don't follow from those before by clients that have reached the next one."""
    if memory.stage != stage - 1 or bytes(min(each, stage - 1) for each in stages) != memory.stages:
        raise Refused(
            f"the server's list of clients in round {own.round + 1} contradicts the one that client {own.number} has"
            " accepted before"
        )


def require_only_list(stages: bytes, own: Participant) -> None:
    """Refuse a second list of a round's survivors, whose sum would differ by single updates; record the first."""
    survivors = hashlib.sha256(bytes(stage == SURVIVED for stage in stages)).hexdigest()
    lists = _lists(own)
    if own.round <= max(lists, default=0) - _REMEMBERED:
        raise Refused(f"round {own.round + 1} is more than {_REMEMBERED} rounds old")
    if lists.setdefault(own.round, survivors) != survivors:
        raise Refused(
            f"client {own.number} has signed another list of survivors of round {own.round + 1}: two sums would reveal"
            " the updates in which they differ"
        )
    newest = dict(sorted(lists.items())[-_REMEMBERED:])
    own.vault.write(_SURVIVORS, json.dumps(newest).encode())


def _lists(own: Participant) -> dict[int, str]:
    """Return digests of the lists of survivors that a client has signed, by round."""
    return {int(round): digest for round, digest in json.loads(own.vault.read(_SURVIVORS) or b"{}").items()}
