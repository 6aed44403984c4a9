"""Audits of masked updates: an auditor who may see a group's data recomputes its update, masks and digest.

The vote of `blind_vote` finds up to s Byzantine workers of a group, an audit also a whole group that forges its update.
Each checkpoint holds the digests of the messages that were added in its step. The auditor takes the parameters from the
checkpoint before it, and the masks of that one message from a member of the group. They open no other message. Wrong
masks don't help a group: none can be found that turn another update into a message of the same digest.

Digests are those of bits, so that the auditor's machine must compute as the group's do: see `proofs.determinism`.
"""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor

from quorate.exchange.replica_votes import digest
from quorate.privacy.fixed_point import FixedPoint
from quorate.privacy.group_masks import Masks
from quorate.programs.redundancy.group_keys import Roles
from quorate.programs.redundancy.group_updates import encode_update, shard_weights, weighted_sum
from quorate.training.training import Training


def is_honest_update(
    committed: Tensor,
    masks: Masks,
    training: Training,
    roles: Roles,
    group: int,
    parameters: Tensor,
    step: int,
    *,
    batch: int | Literal["full"] = 32,
    largest: float = 8.0,
) -> bool:
    """Recompute a group's masked update from its data, and return whether it matches the committed digest.

    Args:
        committed: (32,), the digest of the group's message, from the state after the step.
        masks: the masks of that message, obtained from a member of the group.
        training: the prepared task, with the shards of the group's members.
        roles: see `quorate.programs.blind_vote.assign_roles`.
        parameters: (d,), before the step.
        step: counted from 0.
        batch, largest: the run's batch size, and the largest magnitude of its fixed-point encoding.
    """
    members = roles.groups[group]
    gradients = [training.gradient(parameters, training.original_batch(member, step, batch))[1] for member in members]
    update = weighted_sum(gradients, shard_weights(training, members))
    words = encode_update(FixedPoint(32, largest, len(roles.groups)), update)
    return torch.equal(digest(masks.add(words)), committed)
