"""Protection of a client's update: secure aggregation, homomorphic encryption and differential privacy."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from quorate.core.messages import MessageProperties, Visibility, require
from quorate.core.settings import PrivacySettings
from quorate.privacy.differential.budget import Budget
from quorate.privacy.differential.randomness import Randomness, system_randomness
from quorate.privacy.secure_aggregation import SecureAggregation


@dataclass(frozen=True)
class Privacy:
    """The protection configured by a recipe's [privacy], which is applied after its codecs.

    Args:
        settings: the recipe's [privacy] settings.
        protocol: the secure aggregation protocol; None: the server reads each update.
        randomness: a function that returns the noise source for a purpose; in a simulation it is derived from the seed.
        budget: the server's account of its clients' privacy spending; None without differential privacy.
        own_budget: a client's own account of its privacy spending, in a federation across machines.
    """

    settings: PrivacySettings
    protocol: SecureAggregation | None = None
    randomness: Callable[..., Randomness] = field(default=system_randomness, compare=False, repr=False)
    budget: Budget | None = field(default=None, compare=False, repr=False)
    own_budget: Budget | None = field(default=None, compare=False, repr=False)

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties of protected messages.

        Raises:
            Incompatible: if the sum of messages does not decode to the sum of the updates.
        """
        if self.protocol is None:
            return before
        require(
            before.summable and before.aligned and before.number == "real",
            "secure aggregation reveals the sum of the encoded updates only, which these [[codec]] can't decode",
            'leave out [[codec]], or use name = "random_k"; `bits = 16` in [privacy] halves the bytes',
        )
        return replace(before, number="integer", opens=Visibility.AGGREGATE_ONLY)
