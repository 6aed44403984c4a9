"""The training state after a step, as tensors by name, with its digest and the distance between two states.

Names begin with "weights/" or "rest/": optimizer state, and everything else that the next step depends on.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.messages import describe_message
from quorate.proofs import merkle

State = Mapping[str, Tensor]
WEIGHTS, REST = "weights/", "rest/"
_MAX_GROWTH = 16  # of the initial state, by the state of optimizers and codecs
_HEADER = 1 << 20  # bytes of a file beside its tensors


def digest_of_state(state: State) -> bytes:
    """Return the SHA-256 digest of a state's names and tensors."""
    hashed = hashlib.sha256()
    for name in sorted(state):
        hashed.update(len(name.encode()).to_bytes(4, "little") + name.encode() + tensor_digest(state[name]))
    return hashed.digest()


def checkpoint_leaf(step: int, state: bytes, drawn: bytes) -> bytes:
    """Return the leaf of a checkpoint in the tree that a worker commits to.

    Args:
        step: number of steps done.
        state: digest of the state.
        drawn: digest of the random choices until the next checkpoint: samples and random state.
    """
    return merkle.leaf(step.to_bytes(8, "little"), state, drawn)


def distance(one: State, other: State, group: str = WEIGHTS) -> float:
    """Return the Euclidean distance between the tensors of a group, in float64; infinite if one is not finite."""
    distances = [float((one[name].double() - other[name].double()).norm()) for name in one if name.startswith(group)]
    return math.inf if any(map(math.isnan, distances)) else math.hypot(*distances)


def norm(state: State, group: str) -> float:
    """Return the Euclidean norm of the tensors of a group, in float64."""
    return math.hypot(*(float(each.double().norm()) for name, each in state.items() if name.startswith(group)))


def state_bytes(state: State) -> int:
    """Return the total size of a state's tensors in bytes."""
    return sum(each.numel() * each.element_size() for each in state.values())


def mismatch(state: State, initial: State) -> str | None:
    """Return why a state can't belong to the training with this initial state; None if it can.

    Optimizers and programs add tensors to a state, but no training removes one.
    """
    for name, like in sorted(initial.items()):
        if name not in state:
            return f"`{name}` is missing"
        if (state[name].dtype, state[name].shape) != (like.dtype, like.shape):
            return f"`{name}` is {describe_message((state[name],))}, not {describe_message((like,))}"
    if state_bytes(state) > max_bytes(initial):
        return f"it has {state_bytes(state)} bytes, far more than this training needs"
    return None


def max_bytes(initial: State) -> int:
    """Return the largest accepted size of a state's file, for the training with this initial state."""
    return _MAX_GROWTH * state_bytes(initial) + _HEADER


def dtypes_and_shapes(state: State) -> dict[str, tuple[torch.dtype, torch.Size]]:
    """Return the dtype and shape of each tensor."""
    return {name: (each.dtype, each.shape) for name, each in state.items()}
