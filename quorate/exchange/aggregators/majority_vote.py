"""Majority vote: every worker votes for the sign of each coordinate, and the update consists of the majority's signs.

Source: Bernstein, Zhao, Azizzadenesheli and Anandkumar, "signSGD with majority vote is communication efficient and
fault tolerant", ICLR 2019, algorithm 1. A Byzantine worker has one vote. Entries are -1, 0 or 1 for gradients of any
norm, so use a small learning rate, e.g. 1e-4. Codec: `sign`, without error feedback.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs


@needs(Visibility.INDIVIDUAL)
def majority_vote(updates: Tensor, weights: Tensor | None = None) -> Tensor:
    """Return the sign of the sum of signs; 0 in case of a tie.

    Args:
        updates: (n, d), one row per worker; an entry of 0 abstains.
        weights: (n,), not negative, with any positive sum: the weight of each vote; None: all equal.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
    """
    if updates.dim() != 2 or len(updates) == 0:
        raise ValueError(f"majority_vote needs updates of shape (n, d) with n >= 1, got {tuple(updates.shape)}")
    votes = [1.0] * len(updates) if weights is None else [float(weight) for weight in weights]
    if len(votes) != len(updates) or min(votes) < 0 or not 0 < sum(votes) < float("inf"):
        raise ValueError(f"majority_vote needs {len(updates)} non-negative weights with a positive sum; got {votes}")
    tally, largest = torch.zeros_like(updates[0]), max(votes)
    for update, vote in zip(updates, votes, strict=True):
        tally.add_(update.sign(), alpha=vote / largest)
    return tally.sign_()


# signSGD converges without error feedback, since its vote uses nothing but the signs.
majority_vote.takes_signs = True  # type: ignore[attr-defined]
