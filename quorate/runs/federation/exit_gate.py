"""The exit gate: the only path by which anything derived from a client's data reaches the server.

A client calls its gate wherever something is sent. This default gate lets everything pass except the private text of
errors; a site's gate enforces the site's rules (`quorate.sites.disclosure.exit_gate`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.trees import Tree
from quorate.federated import InMemoryReply
from quorate.federated.client import Client, ClientTask
from quorate.privacy.differential.ledger import Charge
from quorate.privacy.public_errors import describe_publicly
from quorate.runs.recipe.recipe import Recipe

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.kinds import Column
    from quorate.tasks.columns.shared import SharedColumn

Compute = Callable[[ClientTask], tuple[Tree, InMemoryReply]]
"""A function that processes a request, and returns the client's new state and its reply."""
Describe = Callable[[int], "list[SharedColumn]"]
"""A function that returns the names, kinds and categories of a client's columns, given the most rows per person."""


class ExitGate:
    """Decides what leaves a client. Each method may raise a `QuorateError`, and then nothing is sent."""

    pinned_keys: frozenset[bytes] | None = None
    """The only public keys that other clients may have in secure aggregation; None: any."""
    _has_rules = False
    """Whether the client is a site with rules."""
    _counts_rows = False
    """Whether the client has limits on people, but can only count rows."""

    def release_columns(self, columns: ByName[Column], target: str, describe: Describe) -> list[SharedColumn]:
        """Return the description of the client's columns that may be sent to the server before training.

        Args:
            columns: The client's columns with their values.
            target: The name of the column that is predicted.
        """
        return describe(1)

    def admit(self, recipe: Recipe, clients: Client, number: int, shard: Tensor) -> Client:
        """Check a loaded task before the client connects, and return the function that will process requests.

        Args:
            recipe: The recipe of the training run, or of a short run that counts rows.
            number: The client's number.
            shard: (n,), positions of the client's samples.
        """
        return clients

    def note_noise(self, charges: Sequence[Charge]) -> None:
        """Record that the client is adding noise to what it releases next; the code that adds it calls this."""

    def release_reply(self, task: ClientTask, compute: Compute) -> tuple[Tree, InMemoryReply]:
        """Process a request, and return the client's new state and the reply that may be sent."""
        return compute(task)

    def release_error(self, error: QuorateError) -> str:
        """Return the text of an error that may be sent to the server: only what is declared public, or its kind."""
        return error.public_problem or describe_publicly(error)


class _OpenGate(ExitGate):
    """Also lets the text of errors pass."""

    def release_error(self, error: QuorateError) -> str:
        return error.public_problem or error.problem


OPEN_GATE: ExitGate = _OpenGate()
"""The gate of a client without rules, unless the recipe protects its data."""


def _choose_gate(recipe: Recipe, given: ExitGate = OPEN_GATE) -> ExitGate:
    """Return the gate for a recipe, which is never open under secure aggregation or differential privacy."""
    if given is OPEN_GATE and recipe.privacy._hides_data:
        return ExitGate()
    return given
