"""A vote on protected updates, screened by public random projections; see `quorate.programs.blind_vote`.

A group commits to its update before it can know the projections. After a group has been left out, the others commit to
messages with other masks, and are screened again by other projections.
"""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.node import Node
from quorate.privacy.group_masks import PairKeys
from quorate.privacy.projections import SKETCH, inliers, sketch
from quorate.programs.redundancy.blind_exchange import Ballot, agreed_values, vote
from quorate.programs.redundancy.group_keys import Roles

MIN_GROUPS = 3
"""The minimum number of groups: with two, the members of one could compute the other's update from the sum."""


class Committed(NamedTuple):
    """The outcome of a screened vote: the groups and messages that are to be summed.

    Args:
        groups: the groups that remain, by number.
        ballot: the outcome of their vote.
        upload: (d,), int32, what this worker sends on request; None if it sends nothing.
        sketches: (groups, 64), int64, the sketches of their updates; None if they are not screened.
    """

    groups: list[int]
    ballot: Ballot
    upload: Tensor | None
    sketches: Tensor | None


async def screened_vote(
    node: Node,
    roles: Roles,
    keys: PairKeys | None,
    words: Tensor | None,
    sent: Tensor | None,
    step: int,
    screen: float | None,
) -> Committed:
    """Mask the groups' updates and vote on them, repeating without outlier groups until screening rejects none.

    Args:
        keys: the keys of this worker's group; None on the server.
        words: (d,), int32, the update for which this worker votes; None if it does not vote.
        sent: the update that it will send: the same as `words`, unless it is Byzantine.
        screen: see `blind_vote`.

    Raises:
        RunError: if a group has no majority, or half of the groups or more would be left out.
    """
    groups = list(range(len(roles.groups)))
    for attempt in count():
        message = upload = None
        if keys is not None and keys.group in groups:
            masks = keys.masks(groups, "update", step, attempt)
            message = None if words is None else await node.compute(masks.add, words)
            upload = message if sent is words or sent is None else await node.compute(masks.add, sent)
        ballot = await vote(node, roles, groups, message)
        if screen is None:
            return Committed(groups, ballot, upload, None)
        own = None if message is None else await node.compute(sketch, words, ballot.seed)
        sketches = await agreed_values(node, roles, groups, own, torch.empty(SKETCH, dtype=torch.int64))
        kept = await node.compute(inliers, sketches, screen)
        if len(kept) == len(groups):
            return Committed(groups, ballot, upload, sketches)
        groups = [groups[index] for index in kept]
        if len(groups) < MIN_GROUPS or 2 * len(groups) <= len(roles.groups):
            raise RunError(
                f"step {step + 1}: the updates of only {len(groups)} of {len(roles.groups)} groups pass the screening"
                " for outliers",
                "a larger `screen`",
            )
    raise AssertionError
