"""A loss for survival times that has one term for each row."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from quorate.core.errors import QuorateError


def survival_loss(log_hazards: Tensor, times: Tensor, events: Tensor, cuts: Sequence[float] = ()) -> Tensor:
    """Return the mean negative log-likelihood of a hazard that is constant between some times.

    This is the piecewise exponential model (Friedman 1982). Unlike a Cox loss, it compares no rows, so it works with
    `privacy`. If a model adds one risk score to a trained number for each interval, its hazards are proportional, and
    the score approaches that of a Cox model as the intervals get shorter.

    Args:
        log_hazards: The logarithm of each row's hazard in each interval, of shape (n, len(cuts) + 1).
        times: The time (n,) of each row's event, or of the end of its observation. Choose a unit in which the hazards
            are not far from 1, such as years.
        events: Whether each row has had its event (n,), as booleans or as 0 and 1.
        cuts: The rising times between the intervals. With `privacy`, take them from public knowledge.

    Raises:
        QuorateError: If the cuts don't rise, or the shapes don't match.

    Example:
        >>> times, events = torch.tensor([0.5, 3.0]), torch.tensor([1, 0])
        >>> quorate.survival_loss(torch.zeros(2, 3), times, events, cuts=[1, 2])
        tensor(1.7500)
    """
    starts = [0.0, *map(float, cuts)]
    if any(first >= second for first, second in pairwise(starts)):
        raise QuorateError(f"`cuts` are positive times that rise; got {list(cuts)!r:.60}", "cuts=[1, 2, 5]")
    if log_hazards.dim() != 2 or log_hazards.shape[1] != len(starts) or not times.dim() == events.dim() == 1:
        raise QuorateError(
            f"{len(starts)} intervals need `log_hazards` of shape (n, {len(starts)}), and `times` and `events` of shape"
            f" (n,); got {list(log_hazards.shape)}, {list(times.shape)} and {list(events.shape)}",
            f"give the model {len(starts)} outputs",
        )
    ends = [*starts[1:], torch.inf]
    times = times.to(log_hazards.dtype)
    exposures = torch.stack([times.clamp(start, end) - start for start, end in zip(starts, ends, strict=True)], 1)
    interval = (exposures[:, 1:] > 0).sum(1, keepdim=True)
    at_event = log_hazards.gather(1, interval)[:, 0]
    return ((exposures * log_hazards.exp()).sum(1) - events * at_event).mean()
