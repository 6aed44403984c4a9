"""Ends a site's part in a training when the server names a key that the rule `members` does not allow."""

from __future__ import annotations

from quorate.core.trees import Tree
from quorate.federated import InMemoryReply
from quorate.federated.client import ClientTask
from quorate.privacy.secure_aggregation.common.members import UnpinnedKey
from quorate.runs.federation.exit_gate import Compute
from quorate.sites.home.rules import RuleBroken


def compute_among_members(compute: Compute, task: ClientTask) -> tuple[Tree, InMemoryReply]:
    """Process a request.

    Raises:
        RuleBroken: In place of a refusal of the one request, which the server would only repeat.
    """
    try:
        return compute(task)
    except UnpinnedKey as error:
        raise RuleBroken(error.problem, error.hint) from error
