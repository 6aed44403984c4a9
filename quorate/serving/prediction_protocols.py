"""The names of the protocols of private prediction."""

from __future__ import annotations

from enum import StrEnum


class PredictionProtocol(StrEnum):
    """Who computes a private prediction: the client and the model's owner, or two servers with the owner's help."""

    TWO_PARTY = "two-party"
    THREE_PARTY = "three-party"

    @property
    def ranks(self) -> int:
        """The number of participants, including the client."""
        return 2 if self is PredictionProtocol.TWO_PARTY else 4
