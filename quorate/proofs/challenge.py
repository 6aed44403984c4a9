"""Challenges: the segments of a training run that a verifier checks, drawn after the worker has committed to the run.

A segment is the training between two consecutive checkpoints. If a fraction rho of the segments is forged, m random
ones contain a forged one with a probability of at least 1 - (1 - rho)^m. A predictable choice, such as "the largest
updates", would prove nothing.
"""

from __future__ import annotations

import math
from secrets import SystemRandom
from typing import Literal

from pydantic import Field

from quorate.core.errors import DataError
from quorate.proofs.claim import MAX_CHECKPOINTS, Claim, Digest, Document


class Challenge(Document):
    """A verifier's request for the checkpoints that it needs to recompute some segments of a worker's proof.

    Args:
        format: version of the file format.
        claim: the claim's `id`.
        parts: the segments, counted from 0, ascending: segment i lies between checkpoints i and i + 1.
        ends: also request the first checkpoint, and those at the segments' ends; a comparison of bits needs only
            their digests.
        seal: the public key to which the response must be encrypted; None: no encryption.
    """

    format: Literal[1] = 1
    claim: Digest
    parts: list[int] = Field(min_length=1, max_length=MAX_CHECKPOINTS)
    ends: bool = False
    seal: Digest | None = None

    @property
    def checkpoints(self) -> list[int]:
        """The requested checkpoints."""
        return sorted({*self.parts, *([0, *(segment + 1 for segment in self.parts)] if self.ends else [])})


def required_segments(detect: float, forged: float) -> int:
    """Return the number of random segments that detect a forgery with a given probability.

    Args:
        detect: the required probability, in (0, 1).
        forged: the fraction rho of forged segments, in (0, 1].

    Returns:
        m = log(1 - detect) / log(1 - forged), rounded up.

    Raises:
        DataError: if a number is out of range.
    """
    if not 0 < detect < 1 or not 0 < forged <= 1:
        raise DataError(
            f"the probability must be between 0 and 1, and the forged share above 0; got {detect} and {forged}",
            "--detect 0.99 --forged 0.1",
        )
    return 1 if forged == 1 else max(1, math.ceil(math.log1p(-detect) / math.log1p(-forged)))


def draw_challenge(claim: Claim, count: int, ends: bool = False, seal: bytes | None = None) -> Challenge:
    """Draw a challenge from the operating system's secure random numbers, which no worker can predict.

    Args:
        count: number of segments; all, if there are fewer.
        ends, seal: see `Challenge`.
    """
    segments = claim.job.checkpoints - 1
    drawn = SystemRandom().sample(range(segments), min(count, segments))
    return Challenge(claim=claim.id, parts=sorted(drawn), ends=ends, seal=None if seal is None else seal.hex())
